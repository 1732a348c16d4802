package coordinator

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

func TestLatest_SignalsEachChangeOnce(t *testing.T) {
	reg := &fakeStore{state: registryAt(29), isLeader: true}
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	_, _, changed := c.Latest()
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { require.NoError(t, c.Run(ctx)) })
	requireChange(t, changed)

	primaries, history, changed := c.Latest()
	require.Len(t, primaries, 1)
	primary := primaries[0]
	require.EqualValues(t, 29, primary.Epoch)
	require.EqualValues(t, 29, primary.Version)
	require.Equal(t, "c", primary.Cluster)
	require.Empty(t, primary.Name, "its node is not known")
	require.Empty(t, history)
	require.NoError(t, c.submitFresh(func(time.Time) {}))
	select {
	case <-changed:
		t.Fatal("unexpected change signal")
	default:
	}

	reg.mu.Lock()
	reg.state.History = []registry.HistoryEvent{{ID: 7}}
	reg.mu.Unlock()
	c.RegistryChanged()
	requireChange(t, changed)
	_, history, changed = c.Latest()
	require.EqualValues(t, 7, history[0].ID)

	cancel()
	wg.Wait()
	requireChange(t, changed)
	primaries, _, changed = c.Latest()
	require.EqualValues(t, 29, primaries[0].Epoch)
	require.Nil(t, changed, "no further changes follow")
}

func requireChange(t *testing.T, changed <-chan struct{}) {
	t.Helper()
	select {
	case <-changed:
	case <-time.After(time.Minute):
		t.Fatal("timed out waiting for a change")
	}
}

func TestRoute_IsPublishedPerMap(t *testing.T) {
	incarnation := protocol.Incarnation{Count: 1, Nonce: "b"}
	reg := registryAt(3)
	reg.Nodes = map[string]registry.NodeEntry{}
	for id, name := range map[protocol.MapID]string{0: "app1", 7: "app2"} {
		reg.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Incarnation: incarnation, Address: name + ":1"}
		reg.Maps[id] = protocol.MapConfig{
			Map: id, Name: "of " + name, Epoch: 3, Version: 3,
			Primary: protocol.ReplicaIncarnation{UUID: protocol.UUID(name), Incarnation: incarnation},
		}
	}
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: &fakeStore{state: reg, isLeader: true},
		Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	c.reg, c.rules = reg, failover.New(c.opts.Config, reg, time.Now())
	c.publish()
	first, unchanged := c.Route(0)
	require.Equal(t, wire.PrimaryEvent{Cluster: "c", MapName: "of app1", Name: "app1", Address: "app1:1", Epoch: 3, Version: 3}, first.Primary)
	second, changed := c.Route(7)
	require.Equal(t, "app2:1", second.Primary.Address)
	primaries, _, _ := c.Latest()
	require.Len(t, primaries, 2)
	require.Equal(t, "of app2", primaries[1].MapName)

	delete(reg.Maps, 7)
	c.publish()
	requireChange(t, changed)
	second, _ = c.Route(7)
	require.Zero(t, second)
	select {
	case <-unchanged:
		t.Fatal("the other map has the same primary")
	default:
	}
}

// A standby may serve reads while it is in the in-sync set, is not leaving it, and is sending heartbeats.
func TestRoute_ListsReadableStandbys(t *testing.T) {
	incarnation := protocol.Incarnation{Count: 1, Nonce: "b"}
	reg := registryAt(3)
	reg.Nodes = map[string]registry.NodeEntry{}
	names := []string{"app1", "app2", "app3", "app4", "app5", "app6"}
	for _, name := range names {
		reg.Nodes[name] = registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Incarnation: incarnation, Address: name + ":1"}
	}
	cfg := reg.Maps[0]
	cfg.Primary = protocol.ReplicaIncarnation{UUID: "app1", Incarnation: incarnation}
	cfg.Members = []protocol.UUID{"app1", "app2", "app3", "app4", "app5"}
	cfg.InSync = []protocol.UUID{"app1", "app2", "app4", "app5"}
	cfg.Leaving = []protocol.UUID{"app4"}
	reg.Maps[0] = cfg

	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: &fakeStore{state: reg}, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	now := time.Now()
	c.reg = reg
	c.rules = failover.New(c.opts.Config, reg, now)
	for name, seq := range map[string]protocol.Seq{"app1": 9, "app2": 4, "app3": 8, "app4": 5, "app6": 0} { // not app5
		require.NoError(t, c.rules.HandleHeartbeat(protocol.NodeReport{
			Cluster: "c", Name: name, UUID: protocol.UUID(name), Incarnation: incarnation, Address: name + ":1",
			Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 3, Seq: seq}}},
		}, now))
	}
	c.publish()
	first, changed := c.Route(protocol.DefaultMap)
	require.Equal(t, []routing.Target{{Name: "app2", Address: "app2:1", Epoch: 3}}, first.InSync)
	require.Equal(t, routing.Target{Name: "app4", Address: "app4:1", Epoch: 3}, first.Standby, "the most advanced of those in sync")
	require.Equal(t, names, c.Nodes())
	require.Len(t, first.Processes(), len(names), "any node may be able to forward to the primary")

	cfg.Leaving, cfg.Version = nil, 4
	reg.Maps[0] = cfg
	c.reg = reg
	c.publish()
	requireChange(t, changed)
	second, _ := c.Route(protocol.DefaultMap)
	require.Equal(t, []routing.Target{{Name: "app2", Address: "app2:1", Epoch: 3}, {Name: "app4", Address: "app4:1", Epoch: 3}}, second.InSync)

	cfg.Members, cfg.InSync, cfg.Version = []protocol.UUID{"app1", "app6"}, []protocol.UUID{"app1"}, 5
	reg.Maps[0] = cfg
	c.publish()
	third, _ := c.Route(protocol.DefaultMap)
	require.Zero(t, third.Standby, "app6 is empty, and the others are not members")
}
