package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// requirePrimaries requires the nodes a and b to be the primaries of the given numbers of maps.
func (f *fixture) requirePrimaries(a, b int) {
	f.t.Helper()
	require.Equal(f.t, []int{a, b}, []int{f.load()["a"].Primaries, f.load()["b"].Primaries})
}

func (f *fixture) mapConfig(name string) protocol.MapConfig {
	f.t.Helper()
	config, err := f.reg.MapByName(name)
	require.NoError(f.t, err)
	return config
}

func (f *fixture) splitReason(name string) protocol.Reason {
	return f.m.SplitReason(f.mapConfig(name).Map, f.now)
}

// switchMap completes an operator's switchover of one map, and returns its report.
func (f *fixture) switchMap(name string) Failover {
	f.t.Helper()
	f.resetEffects()
	f.requireAccepted(f.m.Switchover(AdminRequest{Map: f.mapConfig(name).Map}, f.now))
	f.runCluster(time.Second)
	return f.finished[0]
}

// follow moves the maps that must follow a change.
func (f *fixture) follow(change Failover) {
	f.t.Helper()
	for _, id := range f.m.MapsToFollow(change) {
		f.requireAccepted(f.m.Follow(id, change, f.now))
	}
	f.runCluster(time.Second)
}

// place applies a promotion of the named node without consulting the rules.
func (f *fixture) place(name, node string, promotion registry.Promote) {
	f.t.Helper()
	config := f.mapConfig(name)
	promotion.Map = config.Map
	promotion.Version = config.Version
	promotion.Primary = f.m.nodes[node].incarnation()

	require.NoError(f.t, f.apply(registry.Command{Promote: &promotion}))
	f.runCluster(time.Second)
}

func (f *fixture) changeSettings(change func(*protocol.Settings)) {
	f.t.Helper()
	settings := f.reg.Settings
	change(&settings)
	require.NoError(f.t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: settings}}))
}

// join starts another node, and returns its report.
func (f *fixture) join(name string) *protocol.NodeReport {
	n := *f.nodes["a"]
	n.Name = name
	n.UUID = protocol.UUID("u" + name)
	n.Address = name + ":1"
	n.Maps = nil

	f.nodes[name] = &n
	return &n
}

func TestPair_ReturningNodeStaysStandby(t *testing.T) {
	f := newMultiMapFixture(t, 3, "a", "b")
	f.requirePrimaries(4, 0)
	require.Equal(t, 4, f.load()["b"].Replicas)

	f.crash("a")
	f.runCluster(time.Second)
	f.restartAs("a", replicaID("ua", 2))
	f.runCluster(30 * time.Second)
	f.requirePrimaries(0, 4)
}

func TestPair_CreatesMapOnStandbyIfPrimaryIsDown(t *testing.T) {
	f := newMultiMapFixture(t, 0, "a", "b")
	f.changeSettings(func(s *protocol.Settings) { s.Paused = true })
	f.crash("a")
	f.runCluster(time.Second)

	f.createMap("orders")
	f.requirePrimaries(1, 1)
}

func TestPair_MapsFollowSwitchoverAndLoseTheirPins(t *testing.T) {
	f := newMultiMapFixture(t, 2, "a", "b")
	f.place("m00", "a", registry.Promote{Pinned: true})

	f.follow(f.switchMap("default"))
	f.requirePrimaries(0, 3)
	require.False(t, f.mapConfig("m00").Pinned)
	require.False(t, f.mapConfig("m01").Pinned)
}

func TestPair_MapsFollowFailoverWhilePaused(t *testing.T) {
	f := newMultiMapFixture(t, 2, "a", "b")
	f.changeSettings(func(s *protocol.Settings) { s.Paused = true })
	f.crash("a")
	f.runCluster(time.Second)
	f.requirePrimaries(3, 0)

	f.requireAccepted(f.m.FailOver(AdminRequest{}, f.now))
	f.runCluster(time.Second)
	change := f.finished[0]

	forced := change
	forced.Kind = registry.KindForcedFailover
	require.Empty(t, f.m.MapsToFollow(forced))

	f.follow(change)
	f.requirePrimaries(0, 3)
}

// Otherwise two overlapping switchovers would pin maps to the standby.
func TestPair_MapsDoNotFollowSupersededChange(t *testing.T) {
	f := newMultiMapFixture(t, 1, "a", "b")
	first := f.switchMap("default")
	f.switchMap("default")

	f.requireRejected(problem.StaleVersion)(f.m.Follow(f.mapConfig("m00").Map, first, f.now))
}

func TestPair_PinsMapUntilItIsMovedBack(t *testing.T) {
	f := newMultiMapFixture(t, 2, "a", "b")
	require.Empty(t, f.m.MapsToFollow(f.switchMap("m00")))
	f.runCluster(30 * time.Second)
	f.requirePrimaries(2, 1)
	require.Equal(t, protocol.ReasonPinned, f.splitReason("m00").Code)

	f.switchMap("m00")
	require.False(t, f.mapConfig("m00").Pinned)
	require.Zero(t, f.splitReason("m00"))
}

func TestPair_ReunitesOneMapAtATime(t *testing.T) {
	f := newMultiMapFixture(t, 2, "a", "b")
	f.place("m00", "b", registry.Promote{})
	f.place("m01", "b", registry.Promote{})
	require.Equal(t, "maps are moving to a, one every 10s", f.splitReason("m01").Summary)

	f.runCluster(8 * time.Second)
	f.requirePrimaries(1, 2)
	f.runCluster(10 * time.Second)
	f.requirePrimaries(2, 1)
	f.runCluster(10 * time.Second)
	f.requirePrimaries(3, 0)
}

func TestPair_StaysSplitWhilePaused(t *testing.T) {
	f := newMultiMapFixture(t, 1, "a", "b")
	f.place("m00", "b", registry.Promote{})
	f.changeSettings(func(s *protocol.Settings) { s.Paused = true })
	f.runCluster(30 * time.Second)
	require.Equal(t, protocol.ReasonPaused, f.splitReason("m00").Code)

	f.changeSettings(func(s *protocol.Settings) { s.Paused = false })
	f.runCluster(time.Second)
	f.requirePrimaries(2, 0)
}

func TestPair_ReunitesAfterCooldown(t *testing.T) {
	testsize.FullOnly(t)
	for reason, split := range map[string]func(f *fixture){
		"a write stalled on a within the last 10 minutes": func(f *fixture) {
			f.nodes["a"].Maps[1].BusyMS = 3000
			f.advance(300 * ms)
		},
		"a degraded primary was replaced within the last 10 minutes": func(f *fixture) {
			f.place("m00", "b", registry.Promote{PrimaryDegraded: true})
		},
	} {
		t.Run(reason, func(t *testing.T) {
			f := newMultiMapFixture(t, 1, "a", "b")
			split(f)
			f.runCluster(degradedCooldown - 5*time.Second)
			require.Equal(t, reason, f.splitReason("m00").Summary)

			f.runCluster(10 * time.Second)
			f.requirePrimaries(2, 0)
		})
	}
}

func TestPair_ReunitesOnAnyPriorityAboveZero(t *testing.T) {
	for priority, wantOnB := range []int{1, 2} {
		f := newMultiMapFixture(t, 1, "a", "b")
		f.nodes["b"].Priority = priority
		f.restartAs("b", replicaID("ub", 2))
		f.runCluster(2 * time.Second)
		require.Greater(t, f.reg.Nodes["a"].Priority, f.reg.Nodes["b"].Priority)

		f.place("default", "b", registry.Promote{})
		f.runCluster(15 * time.Second)
		f.requirePrimaries(2-wantOnB, wantOnB)
	}
}

func TestIsPair_CountsSynchronousNodes(t *testing.T) {
	f := newMultiMapFixture(t, 3, "a", "b")
	far := f.join("far")
	far.Async = true
	far.Priority = 0
	f.runCluster(time.Second)
	require.True(t, f.reg.Nodes["far"].Async)
	require.True(t, f.m.IsPair())

	f.join("c")
	f.runCluster(time.Second)
	f.crash("c")
	f.runCluster(30 * time.Second)
	f.requirePrimaries(2, 2)
	require.Empty(t, f.m.MapsToFollow(Failover{From: "a", To: "b", Kind: registry.KindSwitchover}))

	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "c"}}))
	f.runCluster(30 * time.Second)
	f.requirePrimaries(4, 0)

	f.changeSettings(func(s *protocol.Settings) { s.ReplicationFactor = 1 })
	require.False(t, f.m.IsPair())
}
