package coordinator

import (
	"cmp"
	"context"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// lagging is a registry that has won an election and has not applied its log
// yet.
type lagging struct {
	mu    sync.Mutex // guards the fields below
	other string     // monitor that leads, if it is not this one
	state registry.Registry
	leads bool
}

func (l *lagging) State() registry.Registry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state
}

func (l *lagging) Leader() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.leads
}

func (l *lagging) LeaderName() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return cmp.Or(l.other, "m1")
}

func (l *lagging) ledBy(other string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.other = other
}

func (l *lagging) catchUp(epoch protocol.Epoch) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.state, l.leads = at(epoch), true
}

func (l *lagging) Apply(context.Context, registry.Command) (registry.Registry, error) {
	return l.State(), nil
}
func (l *lagging) HandOver(context.Context, string) error { return nil }
func (l *lagging) Informed() bool                         { return false }
func (l *lagging) Term() uint64                           { return 2 }

// alone is the membership of a single monitor.
type alone struct{}

func (alone) Views(leader string) []wire.MonitorView {
	return []wire.MonitorView{{Name: "m1", Leader: leader == "m1", Reachable: true}}
}
func (alone) Addresses() []string                                              { return nil }
func (alone) Voter() bool                                                      { return true }
func (alone) Waiting() string                                                  { return "" }
func (alone) AskHears(context.Context, func(string, map[string]time.Duration)) {}

func at(epoch protocol.Epoch) registry.Registry {
	return registry.Registry{
		Cluster: "c", Settings: protocol.DefaultSettings(),
		Maps: map[protocol.MapID]protocol.MapConfig{0: {Epoch: epoch, Version: protocol.Version(epoch)}},
	}
}

// While a monitor replays its log, it knows a state of the past: it shows nothing of it,
// and refuses no node because of it.
func TestAMonitorThatStartedAgainShowsNothingUntilItKnowsAll(t *testing.T) {
	reg := &lagging{state: at(29)}
	reg.state.History = []registry.HistoryEvent{{ID: 3}}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { require.NoError(t, c.Run(ctx)) })
	defer running.Wait()
	defer cancel()

	c.RegistryChanged()
	early := c.Cluster()
	require.Empty(t, early.Maps)
	require.Empty(t, early.Cluster)
	require.Empty(t, early.Leader)
	require.False(t, early.Monitors[0].Leader)
	reg.ledBy("m2")
	require.Empty(t, c.Cluster().Leader, "who asks for the cluster goes on to the next monitor")
	reg.ledBy("")
	require.Empty(t, c.History().Events)
	primary, history, _ := c.Latest()
	require.Zero(t, primary)
	require.Empty(t, history)
	assignment, err := c.Heartbeat(nil, &wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{Cluster: "c", Name: "app1", UUID: "u1", Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 32, Seq: 9}}}}})
	require.NoError(t, err, "it is not refused as a stranger")
	require.Empty(t, assignment.Cluster)

	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NoLeader, problem.CodeOf(err), "there may be one")

	reg.catchUp(32)
	c.RegistryChanged()
	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NotFound, problem.CodeOf(err))
	require.Eventually(t, func() bool { return c.Cluster().Leader == "m1" }, 5*time.Second, time.Millisecond)
	late := c.Cluster()
	require.EqualValues(t, 32, late.Maps[0].Epoch)
	require.True(t, late.Monitors[0].Leader)
}

// Run has taken the signal that the registry changed, and a heartbeat comes first. The node
// may know the new record already.
func TestAHeartbeatDoesNotOvertakeTheRegistry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &lagging{state: at(1), leads: true}
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		c.begin(t.Context())
		defer c.timer.Stop()
		reg.catchUp(2)
		c.RegistryChanged()
		<-c.changed
		c.step(func(time.Time) { require.EqualValues(t, 2, c.reg.Maps[0].Epoch) })
	})
}

func TestWithManyMapsOnlyOrdersReadTheRegistryAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &lagging{state: at(1), leads: true}
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		go func() { _ = c.Run(t.Context()) }()
		seen := func() protocol.Epoch { return c.assignment.Load().Maps[0].Epoch }
		reportAfter := func(epoch protocol.Epoch) {
			synctest.Wait()
			next := at(epoch)
			for id := protocol.MapID(1); id < protocol.MaxMaps; id++ {
				next.Maps[id] = protocol.MapConfig{Map: id}
			}
			reg.mu.Lock()
			reg.state = next
			reg.mu.Unlock()
			c.RegistryChanged()
			c.notify(func(time.Time) {})
		}
		reportAfter(2)
		reportAfter(3)
		require.EqualValues(t, 2, seen())
		time.Sleep(c.assignment.Load().Pause() + longestPause)
		require.EqualValues(t, 3, seen(), "without another event")
		reportAfter(4)
		require.EqualValues(t, 3, seen())
		require.NoError(t, c.do(func(time.Time) { require.EqualValues(t, 4, seen()) }))
	})
}
