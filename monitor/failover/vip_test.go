package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// plug makes nodes report that they can hold the virtual IP.
func (f *fixture) plug(names ...string) {
	for _, name := range names {
		f.nodes[name].VIP = protocol.VIP{Address: "10.0.0.100", Usable: true}
	}
}

// unplug makes nodes report that they cannot hold the virtual IP.
func (f *fixture) unplug(names ...string) {
	for _, name := range names {
		f.nodes[name].VIP = protocol.VIP{Address: "10.0.0.100", Fault: "eth1 has no carrier"}
	}
}

// withVIP returns a cluster in which A, B and C are in sync and can all hold the virtual IP.
func withVIP(t *testing.T) *fixture {
	t.Helper()
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.plug("A", "B", "C")
	f.advance(100 * ms)
	return f
}

// requireVIPHandover checks that a switchover for the virtual IP has started, and completes it.
func (f *fixture) requireVIPHandover(from, to string) {
	f.t.Helper()
	require.Len(f.t, f.quiesces, 1)
	f.respondToQuiesce("")
	f.requirePromoted(protocol.UUID(to), "primary-vip-failed: "+from+" cannot use the virtual IP")
	f.swapRoles(from, to)
	f.resetEffects()
}

func TestVIP_PrimaryHandsOverAfterDelay(t *testing.T) {
	f := withVIP(t)
	f.unplug("A")
	f.advance(2900 * ms)
	f.plug("A")
	f.advance(100 * ms)
	f.unplug("A", "B")
	f.heartbeat("A")
	f.advance(2990 * ms)
	require.Empty(t, f.quiesces, "the delay restarts")
	f.advance(10 * ms)
	f.requireVIPHandover("A", "C")
}

func TestVIP_MovesOncePerCooldown(t *testing.T) {
	f := withVIP(t)
	f.unplug("A")
	f.advance(3100 * ms)
	f.requireVIPHandover("A", "B")
	require.NotZero(t, f.reg.Maps[0].DegradedFailoverAt)
	next := f.reg.Maps[0].DegradedFailoverAt.Add(10 * time.Minute)

	f.m = New(DefaultConfig(), f.reg, f.now) // a new leader
	f.m.SetLeader(true, f.now)
	f.plug("A")
	f.unplug("B")
	f.advance(next.Sub(f.now) - 10*ms)
	require.Empty(t, f.quiesces)
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "less than ten minutes ago")
	f.advance(10 * ms)
	f.requireVIPHandover("B", "A")
}

func TestVIP_StaysWithoutBetterStandby(t *testing.T) {
	for name, change := range map[string]func(f *fixture, standby *protocol.NodeReport){
		"the standby's link is down": func(f *fixture, _ *protocol.NodeReport) { f.unplug("B") },
		"the standby reports no VIP": func(_ *fixture, b *protocol.NodeReport) { b.VIP = protocol.VIP{} },
		"it has not checked yet":     func(_ *fixture, b *protocol.NodeReport) { b.VIP.Usable = false },
		"it has another address":     func(_ *fixture, b *protocol.NodeReport) { b.VIP.Address = "10.0.0.101" },
		"its disk is full":           func(_ *fixture, b *protocol.NodeReport) { b.Disk.Full = true },
		"it has priority 0":          func(_ *fixture, b *protocol.NodeReport) { b.Priority = 0 },
		"the primary reports no VIP": func(f *fixture, _ *protocol.NodeReport) {
			f.nodes["A"].VIP = protocol.VIP{}
		},
		"the VIP is merely filtered": func(f *fixture, b *protocol.NodeReport) {
			f.plug("A")
			b.VIP.ProbeFailed = true
		},
		"failover is paused": func(f *fixture, _ *protocol.NodeReport) {
			s := f.reg.Settings
			s.Paused = true
			require.NoError(f.t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.unplug("A")
			f.plug("B")
			change(f, f.nodes["B"])
			f.advance(5 * time.Second)
			require.Empty(t, f.quiesces)
			require.Empty(t, f.promotions())
			require.Empty(t, f.completedRequests, "no switchover is started and aborted")
		})
	}
}

// A network switch restarts, and the standby's link comes up first.
func TestVIP_WaitsForRecentlyRecoveredStandby(t *testing.T) {
	f := withVIP(t)
	f.unplug("A", "B", "C")
	f.advance(5 * time.Second)
	require.Len(t, f.logged("switchover blocked"), 1)
	f.plug("B")
	f.advance(2990 * ms)
	require.Empty(t, f.quiesces)
	f.advance(10 * ms)
	f.requireVIPHandover("A", "B")
}

func TestVIP_FailoverPrefersCapableStandby(t *testing.T) {
	f := withVIP(t)
	f.nodes["B"].Priority = 90
	f.unplug("B")
	f.advance(100 * ms)
	require.Equal(t, "C", f.m.Prediction(0, f.now).Candidate)
	require.NotContains(t, f.m.Prediction(0, f.now).Loss, "virtual IP")
	f.crash("A")
	f.advance(100 * ms)
	f.requirePromoted("C", "primary-down")
	f.reportServing("C")
	f.advance(100 * ms)
	f.resetEffects()

	require.Contains(t, f.m.Prediction(0, f.now).Loss, "B holds every acknowledged write, but cannot currently hold the virtual IP")
	f.crash("C")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
}

func TestVIP_BootstrapPrefersCapableNode(t *testing.T) {
	f := newEmptyCluster(t, "a", "b")
	f.unplug("a")
	f.runCluster(2 * time.Second)
	require.Equal(t, "b", f.reg.NodeName(f.reg.Maps[0].Primary.UUID))
}

func TestVIP_MovesOnlyDefaultMap(t *testing.T) {
	f := newMultiMapFixture(t, 3, "a", "b")
	f.resetEffects()
	f.plug("b")
	f.unplug("a")
	f.runCluster(5 * time.Second)
	require.Equal(t, protocol.DefaultMap, f.promotion().Map)
}

func TestVIP_PlacementPrefersCapableNodes(t *testing.T) {
	members := func(f *fixture) []protocol.UUID { return sorted(f.reg.Maps[0].Members) }
	for name, test := range map[string]struct {
		report func(f *fixture, names ...string)
		want   protocol.UUID
	}{
		"can":            {(*fixture).plug, "uc"},
		"cannot":         {(*fixture).unplug, "ub"},
		"reports no VIP": {func(*fixture, ...string) {}, "ub"},
	} {
		t.Run("rebalancing to a spare that "+name, func(t *testing.T) {
			f := newMultiMapFixture(t, 2, "a", "b")
			f.plug("a", "b")
			f.addNode("c")
			test.report(f, "c")
			f.resetEffects()
			f.runCluster(12 * time.Second)
			require.Equal(t, []protocol.UUID{"ua", test.want}, members(f))
			for _, c := range f.proposed {
				if s := c.SetMembers; s != nil && test.want != "uc" {
					require.NotEqual(t, protocol.DefaultMap, s.Map, s.Reason)
				}
			}
			require.Positive(t, f.load()["c"].Replicas, "another map moves in its place")
		})
	}
	t.Run("spares and surplus members", func(t *testing.T) {
		f := newMultiMapFixture(t, 0, "a", "b", "c", "d")
		f.plug("a", "d")
		f.unplug("b", "c")
		f.runCluster(100 * ms)
		require.Equal(t, []string{"d", "c"}, f.m.Spares(0, f.now))
		require.NoError(t, f.apply(registrytest.Members(f.reg.Maps[0].Version, "ua", "ub", "ud")))
		f.runCluster(time.Second)
		require.Equal(t, []protocol.UUID{"ua", "ud"}, members(f))
	})
}
