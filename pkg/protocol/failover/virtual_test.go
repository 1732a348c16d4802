package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// plugs makes nodes report that they could hold the virtual address.
func (f *fixture) plugs(names ...string) {
	for _, name := range names {
		f.nodes[name].VIP = protocol.VIP{Address: "10.0.0.100", Usable: true}
	}
}

// unplugs makes nodes report that they cannot.
func (f *fixture) unplugs(names ...string) {
	for _, name := range names {
		f.nodes[name].VIP = protocol.VIP{Address: "10.0.0.100", Fault: "eth1 has no carrier"}
	}
}

// withAddress returns a monitor whose nodes A, B and C are in sync, and could all hold the virtual address.
func withAddress(t *testing.T) *fixture {
	t.Helper()
	f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.plugs("A", "B", "C")
	f.passes(100 * ms)
	return f
}

// handsOver requires that a switchover for the virtual address has begun, and completes it.
func (f *fixture) handsOver(from, to string) {
	f.t.Helper()
	require.Len(f.t, f.quiesces, 1)
	f.answersQuiesce("")
	f.promotes(protocol.UUID(to), "primary-address: "+from+" cannot use the virtual address")
	f.switches(from, to)
	f.forget()
}

func TestPrimaryWithoutTheAddressHandsOverAfterThreeSeconds(t *testing.T) {
	f := withAddress(t)
	f.unplugs("A")
	f.passes(2900 * ms)
	f.plugs("A")
	f.passes(100 * ms)
	f.unplugs("A", "B")
	f.beats("A")
	f.passes(2990 * ms)
	require.Empty(t, f.quiesces, "the time begins anew")
	f.passes(10 * ms)
	f.handsOver("A", "C")
}

func TestAddressMovesOnceInTenMinutes(t *testing.T) {
	f := withAddress(t)
	f.unplugs("A")
	f.passes(3100 * ms)
	f.handsOver("A", "B")
	require.NotZero(t, f.reg.Maps[0].Relieved)
	next := f.reg.Maps[0].Relieved.Add(10 * time.Minute)

	f.m = New(DefaultConfig(), f.reg, f.now) // Another monitor leads.
	f.m.SetLeader(true, f.now)
	f.plugs("A")
	f.unplugs("B")
	f.passes(next.Sub(f.now) - 10*ms)
	require.Empty(t, f.quiesces)
	require.Contains(t, f.m.Prediction(0, f.now).Planned, "less than ten minutes ago")
	f.passes(10 * ms)
	f.handsOver("B", "A")
}

func TestAddressStaysIfNoStandbyDoesBetter(t *testing.T) {
	for name, change := range map[string]func(f *fixture, standby *protocol.NodeReport){
		"the standby cannot":       func(f *fixture, _ *protocol.NodeReport) { f.unplugs("B") },
		"the standby does not say": func(_ *fixture, b *protocol.NodeReport) { b.VIP = protocol.VIP{} },
		"it has not checked yet":   func(_ *fixture, b *protocol.NodeReport) { b.VIP.Usable = false },
		"it has another address":   func(_ *fixture, b *protocol.NodeReport) { b.VIP.Address = "10.0.0.101" },
		"its disk is full":         func(_ *fixture, b *protocol.NodeReport) { b.Disk.Full = true },
		"it has priority 0":        func(_ *fixture, b *protocol.NodeReport) { b.Priority = 0 },
		"the primary does not say": func(f *fixture, _ *protocol.NodeReport) {
			f.nodes["A"].VIP = protocol.VIP{}
		},
		"only a filter is in the way": func(f *fixture, b *protocol.NodeReport) {
			f.plugs("A")
			b.VIP.Unanswered = true
		},
		"failover is paused": func(f *fixture, _ *protocol.NodeReport) {
			s := f.reg.Settings
			s.Paused = true
			require.NoError(f.t, f.applies(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.unplugs("A")
			f.plugs("B")
			change(f, f.nodes["B"])
			f.passes(5 * time.Second)
			require.Empty(t, f.quiesces)
			require.Empty(t, f.promotions())
			require.Empty(t, f.ended, "no switchover is begun and given up")
		})
	}
}

// A switch restarts, and the standby is the first to have a carrier again.
func TestAddressWaitsForAStandbyThatHasJustRecovered(t *testing.T) {
	f := withAddress(t)
	f.unplugs("A", "B", "C")
	f.passes(5 * time.Second)
	require.Len(t, f.logged("switchover blocked"), 1)
	f.plugs("B")
	f.passes(2990 * ms)
	require.Empty(t, f.quiesces)
	f.passes(10 * ms)
	f.handsOver("A", "B")
}

func TestFailoverPrefersAStandbyThatCanHoldTheAddress(t *testing.T) {
	f := withAddress(t)
	f.nodes["B"].Priority = 90
	f.unplugs("B")
	f.passes(100 * ms)
	require.Equal(t, "C", f.m.Prediction(0, f.now).Candidate)
	require.NotContains(t, f.m.Prediction(0, f.now).Loss, "virtual IP")
	f.crashes("A")
	f.passes(100 * ms)
	f.promotes("C", "primary-down")
	f.serves("C")
	f.passes(100 * ms)
	f.forget()

	require.Contains(t, f.m.Prediction(0, f.now).Loss, "B holds every acknowledged write, but cannot currently hold the virtual IP")
	f.crashes("C")
	f.passes(100 * ms)
	f.promotes("B", "primary-down")
}

func TestFirstPrimaryHasNoTroubleWithTheAddress(t *testing.T) {
	f := unborn(t, "a", "b")
	f.unplugs("a")
	f.live(2 * time.Second)
	require.Equal(t, "b", f.reg.NameOf(f.reg.Maps[0].Primary.UUID))
}

func TestOnlyTheDefaultMapMovesForTheAddress(t *testing.T) {
	f := mapsOf(t, 3, "a", "b")
	f.forget()
	f.plugs("b")
	f.unplugs("a")
	f.live(5 * time.Second)
	require.Equal(t, protocol.DefaultMap, f.promotion().Map)
}

func TestCopiesOfTheDefaultMapGoWhereTheAddressCanBeHeld(t *testing.T) {
	members := func(f *fixture) []protocol.UUID { return sorted(f.reg.Maps[0].Members) }
	for name, test := range map[string]struct {
		report func(f *fixture, names ...string)
		want   protocol.UUID
	}{
		"can":          {(*fixture).plugs, "uc"},
		"cannot":       {(*fixture).unplugs, "ub"},
		"does not say": {func(*fixture, ...string) {}, "ub"},
	} {
		t.Run("the balance, and a spare that "+name, func(t *testing.T) {
			f := mapsOf(t, 2, "a", "b")
			f.plugs("a", "b")
			f.joins("c")
			test.report(f, "c")
			f.forget()
			f.live(12 * time.Second)
			require.Equal(t, []protocol.UUID{"ua", test.want}, members(f))
			for _, c := range f.proposed {
				if s := c.SetMembers; s != nil && test.want != "uc" {
					require.NotEqual(t, protocol.DefaultMap, s.Map, s.Reason)
				}
			}
			require.Positive(t, f.spread()["c"].Replicas, "another map moves in its place")
		})
	}
	t.Run("spares and surplus members", func(t *testing.T) {
		f := mapsOf(t, 0, "a", "b", "c", "d")
		f.plugs("a", "d")
		f.unplugs("b", "c")
		f.live(100 * ms)
		require.Equal(t, []string{"d", "c"}, f.m.Spares(0, f.now))
		require.NoError(t, f.applies(registrytest.Members(f.reg.Maps[0].Version, "ua", "ub", "ud")))
		f.live(time.Second)
		require.Equal(t, []protocol.UUID{"ua", "ud"}, members(f))
	})
}
