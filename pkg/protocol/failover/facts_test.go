package failover

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// closes makes a node answer no new connections from now on. The others ask each second,
// and report that after UnreachableAfter questions.
func (f *fixture) closes(names ...string) { f.closed, f.closedAt = names, f.now }

// asks has the monitor and all nodes ask all nodes on new connections, for a time.
func (f *fixture) asks(t time.Duration) {
	f.t.Helper()
	for range t / time.Second {
		for _, name := range sortedKeys(f.nodes) {
			f.m.Reached(name, !slices.Contains(f.closed, name) && !f.silent[name] && !f.rejecting[name], f.now)
			f.carryOut()
			f.nodes[name].Closed = nil
			if f.now.Sub(f.closedAt) >= protocol.UnreachableAfter*time.Second {
				f.nodes[name].Closed = slices.DeleteFunc(slices.Clone(f.closed), func(o string) bool { return o == name })
			}
		}
		f.passes(time.Second)
		if at := f.reg.Maps[0].Primary.UUID; !f.silent[string(at)] {
			f.serves(string(at))
		}
	}
}

func TestClosedPrimaryGivesWay(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.closes("A")
	f.asks(2 * time.Second)
	require.Empty(t, f.promotions(), "two questions prove nothing")
	f.asks(3 * time.Second)
	p := f.promotes("B", "primary-closed")
	require.Empty(t, p.Down, "it is up, and will follow")
	require.Empty(t, f.quiesces, "a seal needs a new connection")
	f.forget()

	f.closes("B")
	f.asks(9 * time.Minute)
	require.Empty(t, f.promotions(), "a load that moves along must not drive it back")
	f.asks(time.Minute)
	f.promotes("A", "primary-closed")
}

func TestOneWitnessIsNotEnoughForAClosedPrimary(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	for range 10 { // only this monitor does not reach it
		f.m.Reached("A", false, f.now)
		f.m.Reached("B", true, f.now)
		f.passes(time.Second)
	}
	require.Empty(t, f.promotions())
	f = at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["B"].Closed = []string{"A"}
	f.asksWell(10)
	require.Empty(t, f.promotions(), "only the other node does not reach it")
	for range 10 {
		for _, responded := range []bool{false, false, true} {
			f.m.Reached("A", responded, f.now)
			f.passes(time.Second)
		}
	}
	require.Empty(t, f.promotions(), "this monitor reaches it now and then")
}

func (f *fixture) asksWell(n int) {
	for range n {
		for _, name := range sortedKeys(f.nodes) {
			f.m.Reached(name, true, f.now)
		}
		f.passes(time.Second)
	}
}

// What a dead node last reported may be about an earlier fault.
func TestOldReportsOfClosedNodesDoNotCount(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.nodes["C"].Closed = []string{"A"}
	f.passes(time.Second)
	f.silent["C"] = true
	f.passes(time.Second)
	for range 5 {
		f.m.Reached("A", false, f.now)
		f.m.Reached("B", true, f.now)
		f.passes(time.Second)
	}
	require.Empty(t, f.promotions())
}

func TestClosedStandbyIsNotPromoted(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.closes("B")
	f.asks(5 * time.Second)
	f.crashes("A")
	f.asks(time.Second)
	require.Empty(t, f.promotions())
	f.rejectsBecause("B sends heartbeats, but does not respond on new connections at B:1", "firewall")
	f.closes()
	f.asks(time.Second)
	f.promotes("B", "primary-down")
}

func TestClosedNodesKeepTheirRoles(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.closes("A", "B")
	f.asks(time.Minute)
	require.Empty(t, f.promotions())
	require.Len(t, f.logged("primary unreachable"), 1)
	require.Contains(t, f.m.Nodes()[0].Closed, "neither the monitor nor B or C can reach it")
	f.closed = []string{"A"}
	f.asks(time.Second)
	require.Empty(t, f.promotions(), "the same repair may have opened A")
	f.asks(time.Second)
	f.promotes("B", "primary-closed")
}

// A silent node is down, not closed: when it is back, its earlier silence does not count.
func TestReturnedPrimaryIsNotClosed(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A").Reg)
	f.silent["A"] = true
	f.nodes["B"].Closed = []string{"A"}
	for range 5 {
		f.passes(time.Second)
		f.m.Reached("A", false, f.now)
	}
	delete(f.silent, "A")
	f.passes(300 * ms)
	require.Empty(t, f.m.Nodes()[0].Closed)
}

func TestFullPrimaryGivesWayOnce(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Full, f.nodes["B"].Disk.Full = true, true
	f.asks(5 * time.Second)
	require.Empty(t, f.promotions(), "no other disk is better")
	f.nodes["B"].Disk.Full = false
	f.asks(2 * time.Second)
	require.Empty(t, f.promotions(), "the same repair may have made room for A")
	f.asks(time.Second)
	f.promotes("B", "primary-full")
	f.forget()
	f.nodes["A"].Disk.Full, f.nodes["B"].Disk.Full = false, true
	f.asks(9 * time.Minute)
	require.Empty(t, f.promotions())
	f.asks(time.Minute)
	f.promotes("A", "primary-full")
}

// With a full disk, a new primary cannot even begin to answer reads.
func TestFullPrimaryThatCannotBeginGivesWayAtOnce(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Full = true
	f.passes(time.Second)
	f.promotes("B", "primary-full")
	f.nodes["A"].Disk.Full, f.nodes["B"].Disk.Full = false, true
	f.nodes["B"].Maps = []protocol.MapReport{{Epoch: 2, Position: protocol.Position{Epoch: 2, Seq: 10}}}
	f.passes(time.Second)
	f.forget()
	f.passes(2 * time.Second)
	f.promotes("A", "primary-full")
}

// The standby could not begin either, so the two would take turns without end.
func TestFullPrimaryThatCannotBeginStaysIfTheStandbyIsFull(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.nodes["A"].Disk.Full = true
	f.passes(time.Second)
	f.promotes("B", "primary-full")
	f.nodes["B"].Disk.Full = true
	f.nodes["B"].Maps = []protocol.MapReport{{Epoch: 2, Position: protocol.Position{Epoch: 2, Seq: 10}}}
	f.passes(time.Second)
	f.forget()
	f.passes(2 * time.Second)
	require.Empty(t, f.promotions())
}

func TestStandbyMustBeReachedToRelieve(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.m.Reached("B", false, f.now)
	f.nodes["A"].Disk.OldestUnsyncedMS = 5000
	f.passes(time.Second)
	require.Empty(t, f.promotions())
	f.m.Reached("B", true, f.now)
	f.carryOut()
	f.promotes("B", "primary-disk")
}

func TestBusyPrimaryGivesWayToAFasterStandby(t *testing.T) {
	for _, c := range []struct {
		name        string
		busy, slow  time.Duration
		disk, moves bool
	}{
		{"its batch takes 2 s", 2 * time.Second, 0, false, true},
		{"its disk takes 2 s", 2 * time.Second, 0, true, true},
		{"it takes less", 2*time.Second - 1, 0, false, false},
		{"the standby was as slow a moment ago", 2 * time.Second, 2 * time.Second, true, false},
		{"the standby needs a quarter", 4 * time.Second, time.Second, true, false},
		{"the standby needs less than a quarter", 4 * time.Second, time.Second - 1, true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.nodes["B"].Disk.OldestUnsyncedMS = c.slow.Milliseconds()
			f.passes(100 * ms)
			f.nodes["B"].Disk.OldestUnsyncedMS = 0
			f.nodes["A"].Disk.OldestUnsyncedMS = c.busy.Milliseconds()
			if !c.disk {
				f.nodes["A"].Disk.OldestUnsyncedMS = 0
				f.nodes["A"].Maps = slices.Clone(f.nodes["A"].Maps)
				f.nodes["A"].Maps[0].BusyMS = c.busy.Milliseconds()
			}
			f.passes(10 * time.Second)
			require.Equal(t, c.moves, len(f.promotions()) > 0)
			f.passes(40 * time.Second)
			require.Equal(t, c.busy >= 2*time.Second, len(f.promotions()) > 0, "a slow write counts for a while")
		})
	}
}

// A map that was moved away from a closed node does not go back for the balance.
func TestBalanceLeavesRelievedMapsAlone(t *testing.T) {
	f := mapsOf(t, 2, "a", "b")
	f.live(time.Minute)
	for id, config := range f.reg.Maps {
		require.NoError(t, f.applies(registry.Command{Promote: &registry.Promote{Map: id, Version: config.Version, Primary: of("ub", 1), Relieves: true, Reason: "closed"}}))
	}
	f.live(20 * time.Second)
	f.forget()
	f.live(9 * time.Minute)
	require.Empty(t, f.logged("switchover started"))
	f.live(2 * time.Minute)
	require.NotEmpty(t, f.logged("switchover started"))
}

// B and the monitor are behind the same broken switch. The other nodes and their clients do not
// reach B, so it would be the worse primary.
func TestNoClosedPrimaryGivesWayToANodeThatOthersDoNotReach(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	f.nodes["A"].Closed, f.nodes["B"].Closed, f.nodes["C"].Closed = []string{"B"}, []string{"A", "C"}, []string{"B"}
	asks := func(n int) {
		for range n {
			for _, name := range []string{"A", "B", "C"} {
				f.m.Reached(name, name == "B", f.now)
			}
			f.passes(time.Second)
		}
	}
	asks(10)
	require.Empty(t, f.promotions())
	f.nodes["C"].Closed = []string{"A", "B"} // it reaches no node, so it proves nothing about B
	asks(2)
	f.promotes("B", "primary-closed")
}

// A standby counts as reached only after an answer. While it was suspected, or before it was
// first asked, there was none.
func TestNoClosedPrimaryGivesWayToANodeThatHasNotAnswered(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.closes("A", "B")
	f.asks(10 * time.Second)
	f.silent["B"] = true
	f.passes(400 * ms)
	f.m.Reached("B", false, f.now)
	delete(f.silent, "B")
	f.passes(3 * time.Second)
	require.Empty(t, f.promotions())
	f.closes("A")
	f.asks(5 * time.Second)
	f.promotes("B", "primary-closed")
}

// With rare heartbeats, the newest report of a node is older than the monitor's questions.
func TestRareHeartbeatsCountForAndAgainstClosedNodes(t *testing.T) {
	reg := registrytest.Bootstrapped(t, "A", "B", "C").Reg
	reg.Settings.HeartbeatInterval, reg.Settings.HeartbeatExpiry = protocol.Duration(10*time.Second), protocol.Duration(20*time.Second)
	f := at(t, reg)
	for _, name := range []string{"A", "B", "C"} {
		f.mute[name] = true
	}
	beat := func(name string, closed ...string) {
		r := *f.nodes[name]
		r.Closed = closed
		require.NoError(t, f.m.Heard(r, f.now))
		f.carryOut()
	}
	asks := func(n int) {
		for range n {
			for _, name := range []string{"A", "B", "C"} {
				f.m.Reached(name, name == "B", f.now)
			}
			f.passes(time.Second)
		}
	}
	for range 3 { // the monitor has learned who is there
		beat("A")
		beat("B", "A")
		beat("C", "B")
		f.passes(10 * time.Second)
	}
	beat("A")
	beat("C", "B")
	asks(4)
	beat("B", "A")
	asks(1)
	require.Empty(t, f.promotions(), "C does not reach B")
	beat("C")
	asks(1)
	f.promotes("B", "primary-closed")
}

// A node that is about to end would soon hand the map back.
func TestNoPrimaryIsRelievedByANodeThatStops(t *testing.T) {
	for name, ail := range map[string]func(f *fixture){
		"closed": func(f *fixture) { f.closes("A") },
		"full":   func(f *fixture) { f.nodes["A"].Disk.Full = true },
		"slow":   func(f *fixture) { f.nodes["A"].Disk.OldestUnsyncedMS = 3000 },
	} {
		t.Run(name, func(t *testing.T) {
			f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
			f.nodes["B"].Stopping = true
			f.asks(time.Second)
			ail(f)
			f.asks(5 * time.Second)
			require.Empty(t, f.promotions())
		})
	}
}

// The balance would give a slow disk its maps back, until its next slow write.
func TestBalanceGivesASlowDiskNoMaps(t *testing.T) {
	f := mapsOf(t, 3, "a", "b")
	f.live(time.Minute)
	f.forget()
	for range 20 { // 10 minutes
		f.nodes["a"].Disk.OldestUnsyncedMS = 3000
		f.live(time.Second)
		f.nodes["a"].Disk.OldestUnsyncedMS = 0
		f.live(29 * time.Second)
	}
	require.LessOrEqual(t, len(f.promotions()), 2, "the maps of a move once")
	f.live(9 * time.Minute)
	require.LessOrEqual(t, len(f.promotions()), 2)
	f.forget()
	f.live(2 * time.Minute)
	require.Len(t, f.promotions(), 2, "its disk has been well for long")
}
