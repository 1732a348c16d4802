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

// While a monitor replays its log, its state is stale. It must neither expose that state nor reject nodes because of
// it.
func TestCoordinator_HidesStateDuringReplay(t *testing.T) {
	reg := &fakeStore{state: registryAt(29)}
	reg.state.History = []registry.HistoryEvent{{ID: 3}}
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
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
	reg.setLeader("m2")
	require.Empty(t, c.Cluster().Leader, "clients must move on to the next monitor")
	reg.setLeader("")
	require.Empty(t, c.History().Events)
	primary, history, _ := c.Latest()
	require.Zero(t, primary)
	require.Empty(t, history)
	assignment, err := c.Heartbeat(nil, &wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{Cluster: "c", Name: "app1", UUID: "u1", Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 32, Seq: 9}}}}})
	require.NoError(t, err, "the node must not be rejected as unknown")
	require.Empty(t, assignment.Cluster)

	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NoLeader, problem.CodeOf(err), "the map may exist")

	reg.catchUp(32)
	c.RegistryChanged()
	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NoSuchMap, problem.CodeOf(err))
	require.Eventually(t, func() bool { return c.Cluster().Leader == "m1" }, 5*time.Second, time.Millisecond)
	late := c.Cluster()
	require.EqualValues(t, 32, late.Maps[0].Epoch)
	require.True(t, late.Monitors[0].Leader)
}

// Run has consumed the registry change signal, but a heartbeat is handled first. The node may already have the new map
// configuration.
func TestStep_ReadsRegistryBeforeEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: registryAt(1), leads: true}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		c.start(t.Context())
		defer c.timer.Stop()
		reg.catchUp(2)
		c.RegistryChanged()
		<-c.wakeRun
		c.step(func(time.Time) { require.EqualValues(t, 2, c.reg.Maps[0].Epoch) })
	})
}

func TestCoordinator_DefersRegistryReadsWithManyMaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: registryAt(1), leads: true}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		go func() { _ = c.Run(t.Context()) }()
		seen := func() protocol.Epoch { return c.assignment.Load().Maps[0].Epoch }
		reportAfter := func(epoch protocol.Epoch) {
			synctest.Wait()
			next := registryAt(epoch)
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

// Each registry state costs work per map, so a monitor with many maps skips states but still reads the latest one
// promptly.
func TestCoordinator_CoalescesRegistryChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reg := &fakeStore{state: registryAt(1), leads: true}
		changeTo := func(version protocol.Version) {
			next := registryAt(1)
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
		metrics, err := NewMetrics(prometheus.NewRegistry())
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
			DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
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

// BenchmarkCluster measures what the web UI costs the leader each second, with 100 maps of two replicas on nine nodes.
// Heartbeats are blocked for that time.
func BenchmarkCluster(b *testing.B) {
	const nodes, maps = 9, 100
	reg := &fakeStore{state: registryAt(1), leads: true}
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
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(b, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	c.start(b.Context())
	defer c.timer.Stop()
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	time.Sleep(2 * time.Duration(reg.state.Settings.HeartbeatExpiry)) // Wait out the grace period.
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	for b.Loop() {
		require.Len(b, c.Cluster().Maps, maps)
	}
}
