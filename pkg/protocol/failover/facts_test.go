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
// and report that after ClosedAfter questions.
func (d *desk) closes(names ...string) { d.closed, d.closedAt = names, d.now }

// asks has the monitor and all nodes ask all nodes on new connections, for a time.
func (d *desk) asks(t time.Duration) {
	d.t.Helper()
	for range t / time.Second {
		for _, name := range sortedKeys(d.nodes) {
			d.m.Reached(name, !slices.Contains(d.closed, name) && !d.silent[name] && !d.refusing[name], d.now)
			d.carryOut()
			d.nodes[name].Closed = nil
			if d.now.Sub(d.closedAt) >= protocol.ClosedAfter*time.Second {
				d.nodes[name].Closed = slices.DeleteFunc(slices.Clone(d.closed), func(o string) bool { return o == name })
			}
		}
		d.passes(time.Second)
		if at := d.reg.Maps[0].Primary.UUID; !d.silent[string(at)] {
			d.serves(string(at))
		}
	}
}

func TestClosedPrimaryGivesWay(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.closes("A")
	d.asks(2 * time.Second)
	require.Empty(t, d.promotions(), "two questions prove nothing")
	d.asks(3 * time.Second)
	p := d.promotes("B", "primary-closed")
	require.Empty(t, p.Down, "it is up, and will follow")
	require.Empty(t, d.seals, "a seal needs a new connection")
	d.forget()

	d.closes("B")
	d.asks(9 * time.Minute)
	require.Empty(t, d.promotions(), "a load that moves along must not drive it back")
	d.asks(time.Minute)
	d.promotes("A", "primary-closed")
}

func TestOneWitnessIsNotEnoughForAClosedPrimary(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	for range 10 { // only this monitor does not reach it
		d.m.Reached("A", false, d.now)
		d.m.Reached("B", true, d.now)
		d.passes(time.Second)
	}
	require.Empty(t, d.promotions())
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["B"].Closed = []string{"A"}
	d.asksWell(10)
	require.Empty(t, d.promotions(), "only the other node does not reach it")
	for range 10 {
		for _, answered := range []bool{false, false, true} {
			d.m.Reached("A", answered, d.now)
			d.passes(time.Second)
		}
	}
	require.Empty(t, d.promotions(), "this monitor reaches it now and then")
}

func (d *desk) asksWell(n int) {
	for range n {
		for _, name := range sortedKeys(d.nodes) {
			d.m.Reached(name, true, d.now)
		}
		d.passes(time.Second)
	}
}

// What a dead node last reported may be about an earlier fault.
func TestOldReportsOfClosedNodesDoNotCount(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.nodes["C"].Closed = []string{"A"}
	d.passes(time.Second)
	d.silent["C"] = true
	d.passes(time.Second)
	for range 5 {
		d.m.Reached("A", false, d.now)
		d.m.Reached("B", true, d.now)
		d.passes(time.Second)
	}
	require.Empty(t, d.promotions())
}

func TestClosedStandbyIsNotPromoted(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.closes("B")
	d.asks(5 * time.Second)
	d.crashes("A")
	d.asks(time.Second)
	require.Empty(t, d.promotions())
	d.refusesBecause("B sends heartbeats, but answers no new connections at B:1", "firewall")
	d.closes()
	d.asks(time.Second)
	d.promotes("B", "primary-down")
}

func TestClosedNodesKeepTheirRoles(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.closes("A", "B")
	d.asks(time.Minute)
	require.Empty(t, d.promotions())
	require.Len(t, d.told("primary not reached"), 1)
	require.Contains(t, d.m.Nodes()[0].Closed, "neither the monitor nor B or C reaches it")
	d.closed = []string{"A"}
	d.asks(time.Second)
	require.Empty(t, d.promotions(), "the same repair may have opened A")
	d.asks(time.Second)
	d.promotes("B", "primary-closed")
}

// A silent node is down, not closed: when it is back, its earlier silence does not count.
func TestReturnedPrimaryIsNotClosed(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.silent["A"] = true
	d.nodes["B"].Closed = []string{"A"}
	for range 5 {
		d.passes(time.Second)
		d.m.Reached("A", false, d.now)
	}
	delete(d.silent, "A")
	d.passes(300 * ms)
	require.Empty(t, d.m.Nodes()[0].Closed)
}

func TestFullPrimaryGivesWayOnce(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["A"].Disk.Full, d.nodes["B"].Disk.Full = true, true
	d.asks(5 * time.Second)
	require.Empty(t, d.promotions(), "no other disk is better")
	d.nodes["B"].Disk.Full = false
	d.asks(2 * time.Second)
	require.Empty(t, d.promotions(), "the same repair may have made room for A")
	d.asks(time.Second)
	d.promotes("B", "primary-full")
	d.forget()
	d.nodes["A"].Disk.Full, d.nodes["B"].Disk.Full = false, true
	d.asks(9 * time.Minute)
	require.Empty(t, d.promotions())
	d.asks(time.Minute)
	d.promotes("A", "primary-full")
}

// With a full disk, a new primary cannot even begin to answer reads.
func TestFullPrimaryThatCannotBeginGivesWayAtOnce(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["A"].Disk.Full = true
	d.passes(time.Second)
	d.promotes("B", "primary-full")
	d.nodes["A"].Disk.Full, d.nodes["B"].Disk.Full = false, true
	d.nodes["B"].Maps = []protocol.MapReport{{Epoch: 2, Position: protocol.Position{Epoch: 2, Seq: 10}}}
	d.passes(time.Second)
	d.forget()
	d.passes(2 * time.Second)
	d.promotes("A", "primary-full")
}

func TestStandbyMustBeReachedToRelieve(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.Reached("B", false, d.now)
	d.nodes["A"].Disk.OldestUnsyncedMS = 5000
	d.passes(time.Second)
	require.Empty(t, d.promotions())
	d.m.Reached("B", true, d.now)
	d.carryOut()
	d.promotes("B", "primary-disk")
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
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.nodes["B"].Disk.OldestUnsyncedMS = c.slow.Milliseconds()
			d.passes(100 * ms)
			d.nodes["B"].Disk.OldestUnsyncedMS = 0
			if d.nodes["A"].Disk.OldestUnsyncedMS = c.busy.Milliseconds(); !c.disk {
				d.nodes["A"].Disk.OldestUnsyncedMS = 0
				d.nodes["A"].Maps = slices.Clone(d.nodes["A"].Maps)
				d.nodes["A"].Maps[0].BusyMS = c.busy.Milliseconds()
			}
			d.passes(10 * time.Second)
			require.Equal(t, c.moves, len(d.promotions()) > 0)
			d.passes(40 * time.Second)
			require.Equal(t, c.busy >= 2*time.Second, len(d.promotions()) > 0, "a slow write counts for a while")
		})
	}
}

// A map that was moved away from a closed node does not go back for the balance.
func TestBalanceLeavesRelievedMapsAlone(t *testing.T) {
	d := mapsOf(t, 2, "a", "b")
	d.live(time.Minute)
	for id, rec := range d.reg.Maps {
		require.NoError(t, d.applies(registry.Command{Promote: &registry.Promote{Map: id, Version: rec.Version, Primary: of("ub", 1), Relieves: true, Reason: "closed"}}))
	}
	d.live(20 * time.Second)
	d.forget()
	d.live(9 * time.Minute)
	require.Empty(t, d.told("switchover begins"))
	d.live(2 * time.Minute)
	require.NotEmpty(t, d.told("switchover begins"))
}

// B and the monitor are behind the same broken switch. The other nodes and their clients do not
// reach B, so it would be the worse primary.
func TestNoClosedPrimaryGivesWayToANodeThatOthersDoNotReach(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.nodes["A"].Closed, d.nodes["B"].Closed, d.nodes["C"].Closed = []string{"B"}, []string{"A", "C"}, []string{"B"}
	asks := func(n int) {
		for range n {
			for _, name := range []string{"A", "B", "C"} {
				d.m.Reached(name, name == "B", d.now)
			}
			d.passes(time.Second)
		}
	}
	asks(10)
	require.Empty(t, d.promotions())
	d.nodes["C"].Closed = []string{"A", "B"} // it reaches no node, so it proves nothing about B
	asks(2)
	d.promotes("B", "primary-closed")
}

// A standby counts as reached only after an answer. While it was suspected, or before it was
// first asked, there was none.
func TestNoClosedPrimaryGivesWayToANodeThatHasNotAnswered(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.closes("A", "B")
	d.asks(10 * time.Second)
	d.silent["B"] = true
	d.passes(400 * ms)
	d.m.Reached("B", false, d.now)
	delete(d.silent, "B")
	d.passes(3 * time.Second)
	require.Empty(t, d.promotions())
	d.closes("A")
	d.asks(5 * time.Second)
	d.promotes("B", "primary-closed")
}

// With rare heartbeats, the newest report of a node is older than the monitor's questions.
func TestRareHeartbeatsCountForAndAgainstClosedNodes(t *testing.T) {
	reg := registrytest.Born(t, "A", "B", "C").Reg
	reg.Settings.HeartbeatInterval, reg.Settings.HeartbeatExpiry = protocol.Duration(10*time.Second), protocol.Duration(20*time.Second)
	d := at(t, reg)
	for _, name := range []string{"A", "B", "C"} {
		d.mute[name] = true
	}
	beat := func(name string, closed ...string) {
		r := *d.nodes[name]
		r.Closed = closed
		require.NoError(t, d.m.Heard(r, d.now))
		d.carryOut()
	}
	asks := func(n int) {
		for range n {
			for _, name := range []string{"A", "B", "C"} {
				d.m.Reached(name, name == "B", d.now)
			}
			d.passes(time.Second)
		}
	}
	for range 3 { // the monitor has learned who is there
		beat("A")
		beat("B", "A")
		beat("C", "B")
		d.passes(10 * time.Second)
	}
	beat("A")
	beat("C", "B")
	asks(4)
	beat("B", "A")
	asks(1)
	require.Empty(t, d.promotions(), "C does not reach B")
	beat("C")
	asks(1)
	d.promotes("B", "primary-closed")
}

// A node that is about to end would soon hand the map back.
func TestNoPrimaryIsRelievedByANodeThatStops(t *testing.T) {
	for name, ail := range map[string]func(d *desk){
		"closed": func(d *desk) { d.closes("A") },
		"full":   func(d *desk) { d.nodes["A"].Disk.Full = true },
		"slow":   func(d *desk) { d.nodes["A"].Disk.OldestUnsyncedMS = 3000 },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			d.nodes["B"].Stopping = true
			d.asks(time.Second)
			ail(d)
			d.asks(5 * time.Second)
			require.Empty(t, d.promotions())
		})
	}
}

// The balance would give a slow disk its maps back, until its next slow write.
func TestBalanceGivesASlowDiskNoMaps(t *testing.T) {
	d := mapsOf(t, 3, "a", "b")
	d.live(time.Minute)
	d.forget()
	for range 20 { // 10 minutes
		d.nodes["a"].Disk.OldestUnsyncedMS = 3000
		d.live(time.Second)
		d.nodes["a"].Disk.OldestUnsyncedMS = 0
		d.live(29 * time.Second)
	}
	require.LessOrEqual(t, len(d.promotions()), 2, "the maps of a move once")
	d.live(9 * time.Minute)
	require.LessOrEqual(t, len(d.promotions()), 2)
	d.forget()
	d.live(2 * time.Minute)
	require.Len(t, d.promotions(), 2, "its disk has been well for long")
}
