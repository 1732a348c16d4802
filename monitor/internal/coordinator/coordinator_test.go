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

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// While a monitor replays its log, its state is stale. It must neither expose that state nor reject nodes because of
// it.
func TestCoordinator_HidesStateDuringReplay(t *testing.T) {
	store := &fakeStore{state: registryAt(29)}
	store.state.History = []registry.HistoryEvent{{ID: 3}}
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { require.NoError(t, c.Run(ctx)) })
	defer wg.Wait()
	defer cancel()

	c.RegistryChanged()
	duringReplay := c.Cluster()
	require.Empty(t, duringReplay.Maps)
	require.Empty(t, duringReplay.Cluster)
	require.Empty(t, duringReplay.Leader)
	require.False(t, duringReplay.Monitors[0].Leader)
	store.setLeader("m2")
	require.Empty(t, c.Cluster().Leader, "clients must move on to the next monitor")
	store.setLeader("")
	require.Empty(t, c.History().Events)
	primary, history, _ := c.Latest()
	require.Zero(t, primary)
	require.Empty(t, history)
	assignment, err := c.Heartbeat(nil, &wire.Heartbeat{
		V:       wire.Format,
		Cluster: "c", Name: "app1", UUID: "u1",
		Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 32, Seq: 9}}},
	})
	require.NoError(t, err, "the node must not be rejected as unknown")
	require.Empty(t, assignment.Cluster)

	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NoLeader, problem.CodeOf(err), "the map may exist")

	store.catchUp(32)
	c.RegistryChanged()
	_, err = c.MapNamed("orders")
	require.Equal(t, problem.NoSuchMap, problem.CodeOf(err))
	require.Eventually(t, func() bool { return c.Cluster().Leader == "m1" }, time.Minute, time.Millisecond)
	afterReplay := c.Cluster()
	require.EqualValues(t, 32, afterReplay.Maps[0].Epoch)
	require.True(t, afterReplay.Monitors[0].Leader)
}

// Run has consumed the registry change signal, but a heartbeat is handled first. The node may already have the new map
// configuration.
func TestStep_ReadsRegistryBeforeEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &fakeStore{state: registryAt(1), isLeader: true}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		c.start(t.Context())
		defer c.timer.Stop()
		store.catchUp(2)
		c.RegistryChanged()
		<-c.wakeRun
		c.step(func(time.Time) { require.EqualValues(t, 2, c.reg.Maps[0].Epoch) })
	})
}

func TestCoordinator_DefersRegistryReadsWithManyMaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &fakeStore{state: registryAt(1), isLeader: true}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		go func() { _ = c.Run(t.Context()) }()
		currentEpoch := func() protocol.Epoch { return c.assignment.Load().Maps[0].Epoch }
		reportAfter := func(epoch protocol.Epoch) {
			synctest.Wait()
			next := registryAt(epoch)
			for id := protocol.MapID(1); id < protocol.MaxMaps; id++ {
				next.Maps[id] = protocol.MapConfig{Map: id}
			}
			store.mu.Lock()
			store.state = next
			store.mu.Unlock()
			c.RegistryChanged()
			c.submitOrDrop(func(time.Time) {})
		}
		reportAfter(2)
		reportAfter(3)
		require.EqualValues(t, 2, currentEpoch())
		for deadline := time.Now().Add(c.assignment.Load().MinInterval() + maxPause); currentEpoch() == 2 && time.Now().Before(deadline); {
			synctest.Sleep(time.Millisecond)
		}
		require.EqualValues(t, 3, currentEpoch(), "without another event")
		reportAfter(4)
		require.EqualValues(t, 3, currentEpoch())
		require.NoError(t, c.submitFresh(func(time.Time) { require.EqualValues(t, 4, currentEpoch()) }))
	})
}

// Each registry state costs work per map, so a monitor with many maps skips states but still reads the latest one
// promptly.
func TestCoordinator_CoalescesRegistryChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &fakeStore{state: registryAt(1), isLeader: true}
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
			store.mu.Lock()
			defer store.mu.Unlock()
			store.state = next
		}
		changeTo(1)
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		var reads atomic.Int64
		var version atomic.Uint64
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
			Dial: func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no network") },
			OnRegistry: func(r registry.Registry) {
				reads.Add(1)
				version.Store(uint64(r.Maps[0].Version))
			},
			DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() { require.NoError(t, c.Run(ctx)) })
		for v := range protocol.Version(100) {
			time.Sleep(time.Millisecond)
			changeTo(v + 2)
			c.RegistryChanged()
		}
		synctest.Sleep(maxPause)
		require.EqualValues(t, 101, version.Load())
		require.Less(t, reads.Load(), int64(20))
		cancel()
		wg.Wait()
	})
}

// BenchmarkCluster measures what the web UI costs the leader each second, with 100 maps of two replicas on nine nodes.
// Heartbeats are blocked for that time.
func BenchmarkCluster(b *testing.B) {
	const nodes, maps = 9, 100
	store := &fakeStore{state: registryAt(1), isLeader: true}
	store.state.Nodes = map[string]registry.NodeEntry{}
	beats := make([]wire.Heartbeat, nodes)
	incarnation := protocol.Incarnation{Count: 1, Nonce: "aa"}
	for i := range beats {
		name, id := fmt.Sprint("app", i), protocol.UUID(fmt.Sprint("u", i))
		address := name + ":8081"
		beats[i] = wire.Heartbeat{
			V:       wire.Format,
			Cluster: "c", Name: name, UUID: id, Incarnation: incarnation, Address: address,
		}
		store.state.Nodes[name] = registry.NodeEntry{Name: name, UUID: id, Incarnation: incarnation, Address: address, Priority: 50}
	}
	for i := range protocol.MapID(maps) {
		first, second := &beats[i%nodes], &beats[(i+1)%nodes]
		members := []protocol.UUID{first.UUID, second.UUID}
		store.state.Maps[i] = protocol.MapConfig{
			Map: i, Name: fmt.Sprint("map", i), Epoch: 1, Version: 3,
			Primary: protocol.ReplicaIncarnation{UUID: first.UUID, Incarnation: incarnation}, InSync: members,
			Members:   members,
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
		Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	c.start(b.Context())
	defer c.timer.Stop()
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	time.Sleep(2 * time.Duration(store.state.Settings.HeartbeatExpiry)) // Wait out the grace period.
	for i := range beats {
		_, err := c.Heartbeat(nil, &beats[i])
		require.NoError(b, err)
	}
	for b.Loop() {
		require.Len(b, c.Cluster().Maps, maps)
	}
}
