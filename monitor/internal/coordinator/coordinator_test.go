package coordinator

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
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

// While a monitor replays its log, it knows a state of the past: it shows nothing of it,
// and refuses no node because of it.
func TestAMonitorThatStartedAgainShowsNothingUntilItKnowsAll(t *testing.T) {
	reg := &fakeStore{state: at(29)}
	reg.state.History = []registry.HistoryEvent{{ID: 3}}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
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
	require.Equal(t, problem.NoSuchMap, problem.CodeOf(err))
	require.Eventually(t, func() bool { return c.Cluster().Leader == "m1" }, 5*time.Second, time.Millisecond)
	late := c.Cluster()
	require.EqualValues(t, 32, late.Maps[0].Epoch)
	require.True(t, late.Monitors[0].Leader)
}

// Run has taken the signal that the registry changed, and a heartbeat comes first. The node
// may know the new record already.
func TestAHeartbeatDoesNotOvertakeTheRegistry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: at(1), leads: true}
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		c.start(t.Context())
		defer c.timer.Stop()
		reg.catchUp(2)
		c.RegistryChanged()
		<-c.wakeRun
		c.step(func(time.Time) { require.EqualValues(t, 2, c.reg.Maps[0].Epoch) })
	})
}

func TestWithManyMapsOnlyOrdersReadTheRegistryAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: at(1), leads: true}
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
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
			c.submitOrDrop(func(time.Time) {})
		}
		reportAfter(2)
		reportAfter(3)
		require.EqualValues(t, 2, seen())
		for deadline := time.Now().Add(c.assignment.Load().MinInterval() + maxPause); seen() == 2 && time.Now().Before(deadline); {
			time.Sleep(time.Millisecond)
			synctest.Wait()
		}
		require.EqualValues(t, 3, seen(), "without another event")
		reportAfter(4)
		require.EqualValues(t, 3, seen())
		require.NoError(t, c.submitFresh(func(time.Time) { require.EqualValues(t, 4, seen()) }))
	})
}

// Each state of the registry costs work for each map. So a monitor with many maps reads fewer of
// them, and still the last one soon.
func TestManyChangesOfManyMapsAreReadTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: at(1), leads: true}
		changeTo := func(version protocol.Version) {
			next := at(1)
			next.Nodes = map[string]registry.NodeEntry{}
			for i := range 3 {
				name := fmt.Sprint("app", i)
				next.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Address: name + ":1"}
			}
			for id := range protocol.MapID(protocol.MaxMaps) {
				next.Maps[id] = protocol.MapConfig{Map: id, Epoch: 1, Version: version}
			}
			reg.mu.Lock()
			defer reg.mu.Unlock()
			reg.state = next
		}
		changeTo(1)
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		var reads atomic.Int64
		var version atomic.Uint64
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(),
			Dial: func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no network") },
			OnRegistry: func(r registry.Registry) {
				reads.Add(1)
				version.Store(uint64(r.Maps[0].Version))
			},
			DiskErr: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { require.NoError(t, c.Run(ctx)) })
		for v := range protocol.Version(100) {
			time.Sleep(time.Millisecond)
			changeTo(v + 2)
			c.RegistryChanged()
		}
		time.Sleep(maxPause)
		synctest.Wait()
		require.EqualValues(t, 101, version.Load())
		require.Less(t, reads.Load(), int64(20))
		cancel()
		running.Wait()
	})
}

// BenchmarkCluster is what the page costs the leading monitor each second, with 100 maps of two
// copies on nine nodes. Heartbeats wait meanwhile.
func BenchmarkCluster(b *testing.B) {
	const nodes, maps = 9, 100
	reg := &fakeStore{state: at(1), leads: true}
	reg.state.Nodes = map[string]registry.NodeEntry{}
	beats := make([]wire.Heartbeat, nodes)
	incarnation := protocol.Incarnation{Count: 1, Nonce: "aa"}
	for i := range beats {
		name, id := fmt.Sprint("app", i), protocol.UUID(fmt.Sprint("u", i))
		address := name + ":8081"
		beats[i] = wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{Cluster: "c", Name: name, UUID: id, Incarnation: incarnation, Address: address}}
		reg.state.Nodes[name] = registry.NodeEntry{Name: name, UUID: id, Incarnation: incarnation, Address: address, Priority: 50}
	}
	for i := range protocol.MapID(maps) {
		first, second := &beats[i%nodes], &beats[(i+1)%nodes]
		members := []protocol.UUID{first.UUID, second.UUID}
		reg.state.Maps[i] = protocol.MapConfig{
			Map: i, Name: fmt.Sprint("map", i), Epoch: 1, Version: 3, Primary: protocol.ReplicaIncarnation{UUID: first.UUID, Incarnation: incarnation}, InSync: members, Members: members,
			Addresses: map[protocol.UUID]string{first.UUID: first.Address, second.UUID: second.Address},
		}
		status := protocol.MapReport{Map: i, Epoch: 1, Version: 3, Position: protocol.Position{Epoch: 1, Seq: 9}}
		second.Maps = append(second.Maps, status)
		status.Serving = true
		first.Maps = append(first.Maps, status)
	}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(b, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	c.start(b.Context())
	defer c.timer.Stop()
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	time.Sleep(2 * time.Duration(reg.state.Settings.HeartbeatExpiry)) // the monitor has learnt
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	for b.Loop() {
		require.Len(b, c.Cluster().Maps, maps)
	}
}
