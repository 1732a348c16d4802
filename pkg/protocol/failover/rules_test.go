package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// promotes requires exactly one new promotion.
func (d *desk) promotes(u protocol.UUID, cause string) registry.Promote {
	d.t.Helper()
	p := d.promotion()
	require.Equal(d.t, u, p.Primary.UUID)
	require.Contains(d.t, p.Reason, cause)
	return p
}

func TestRestartedPrimaryGivesWayToAWarmStandby(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.returns("A", of("A", 2))
	d.beats("A")
	p := d.promotes("B", "primary-restarted")
	require.Empty(t, p.Down, "it lives, and will follow")
}

func TestRestartedPrimaryThatIsAloneTakesTheNextEpoch(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.returns("A", of("A", 2))
	d.beats("A")
	require.Equal(t, of("A", 2), d.promotes("A", "primary-restarted").Primary)
	require.Equal(t, protocol.Epoch(2), d.reg.Maps[0].Epoch)
}

func TestRestartedPrimaryIsTheLastChoice(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["A"].Priority, d.nodes["B"].Priority = 90, 1
	d.passes(100 * ms)
	d.forget()
	d.returns("A", of("A", 2))
	d.beats("A")
	d.promotes("B", "primary-restarted")
}

func TestReplacedPrimaryGivesWay(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.returns("A", of("A2", 1))
	d.beats("A")
	p := d.promotes("B", "primary-replaced")
	require.Equal(t, []protocol.UUID{"A"}, p.Down, "that directory is gone")

	d = at(t, registrytest.Born(t, "A").Reg)
	d.returns("A", of("A2", 1))
	d.passes(time.Second)
	d.refusesBecause("A (a replaced data directory)", "bring the old one back")
}

func TestCorruptPrimaryGivesWay(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.damages("A")
	d.beats("A")
	d.promotes("B", "primary-corrupt")
}

func TestDisks(t *testing.T) {
	for _, c := range []struct {
		name string
		sick func(a, b *protocol.NodeReport)
		to   protocol.UUID
	}{
		{"a stalled disk gives way to a healthy one", func(a, _ *protocol.NodeReport) { a.Disk.OldestUnsyncedMS = 2000 }, "B"},
		{"a slow disk does not", func(a, _ *protocol.NodeReport) { a.Disk.OldestUnsyncedMS = 1999 }, ""},
		{"two stalled disks: no", func(a, b *protocol.NodeReport) { a.Disk.OldestUnsyncedMS, b.Disk.OldestUnsyncedMS = 60_000, 60_000 }, ""},
		{"not to a full one", func(a, b *protocol.NodeReport) { a.Disk.OldestUnsyncedMS, b.Disk.Full = 60_000, true }, ""},
		{"two full disks: no", func(a, b *protocol.NodeReport) { a.Disk.Full, b.Disk.Full = true, true }, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			c.sick(d.nodes["A"], d.nodes["B"])
			d.beats("B")
			d.beats("A")
			if c.to == "" {
				d.passes(5 * time.Second)
				require.Empty(t, d.promotions())
				return
			}
			d.promotes(c.to, "primary-disk")
		})
	}
}

func TestRegistryBehindStopsEveryPromotion(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.nodes["C"].Maps[0].Epoch = 2
	d.passes(100 * ms)
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("C knows epoch 2")
}

// A node may receive a configuration from another monitor before the leader has applied
// it. That does not mean that the registry is outdated. But no replica may be promoted
// on the old version either.
func TestANodeThatIsAheadForAMomentIsNoFault(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	next, err := d.reg.Apply(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A"))
	require.NoError(t, err)
	for _, name := range []string{"A", "B"} {
		d.nodes[name].Maps[0].Version = next.Maps[0].Version
		d.beats(name)
	}
	d.crashes("A")
	d.passes(300 * ms)
	require.Empty(t, d.promotions())
	d.reg = next
	d.m.Registry(d.reg, d.now)
	d.carryOut()
	d.passes(time.Second)
	require.Empty(t, d.promotions())
	d.refusesBecause("A is down")
	for _, e := range d.story {
		require.NotContains(t, e.Detail, "older than the nodes")
	}
}

// The registry was restored from an older copy of the same epoch. The in-sync set may
// have changed since.
func TestRegistryBehindByVersion(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["A"].Maps[0].Version = d.reg.Maps[0].Version + 1
	d.passes(100 * ms)
	d.crashes("A")
	d.passes(time.Second)
	require.Empty(t, d.promotions())
	d.refusesBecause("A knows epoch 1, version")
}

// A new primary with a full disk cannot begin its leadership, but another standby can.
func TestPrimaryThatCannotBeginIsReplaced(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["A"].Maps[0].Epoch, d.nodes["A"].Maps[0].Serving = 1, false
	d.passes(3 * time.Second)
	require.Empty(t, d.promotions(), "it may wait for its standbys")
	d.nodes["B"].Disk.Full = true
	d.passes(200 * ms)
	d.nodes["A"].Disk.Full = true
	d.passes(3 * time.Second)
	require.Empty(t, d.promotions(), "no other disk is better")
	d.nodes["B"].Disk.Full = false
	d.passes(200 * ms)
	d.promotes("B", "primary-full")
}

func TestPausedFailover(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	s := protocol.DefaultSettings()
	s.Paused = true
	c.Does(registry.Command{SetConfig: &registry.SetConfig{Settings: s}})
	d := at(t, c.Reg)
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("client -resume")
	s.Paused = false
	require.NoError(t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
	d.carryOut()
	d.promotes("B", "primary-down")
}

func TestOnlyTheLeaderDecides(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.Lead(false, d.now)
	d.crashes("A")
	d.passes(time.Second)
	require.Empty(t, d.proposed)
	require.True(t, d.down("A"))
	d.m.Lead(true, d.now) // it has finished learning, so it judges at once
	d.carryOut()
	d.promotes("B", "primary-down")
}

func TestDecisionIsAwaitedAndRepeated(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.keep = true
	d.crashes("A")
	d.passes(510 * ms) // declared down after 20
	d.promotes("B", "primary-down")
	d.passes(20 * ms)
	require.Len(t, d.promotions(), 2, "its outcome did not come within 500 ms")
}

// If the new primary fails before it serves, the next candidate is promoted. The old
// primary is one of the candidates.
func TestTakeoverThatDiesHalfWay(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.crashes("A")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
	d.forget()
	d.crashes("B") // before it served
	d.passes(100 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, d.promotes("C", "primary-down").Down)
	require.Equal(t, protocol.Epoch(3), d.reg.Maps[0].Epoch)
	d.forget()
	d.crashes("C")
	d.passes(100 * ms)
	d.refusesBecause("A is down", "B is down", "C is down")
	d.returns("A", of("A", 2))
	d.passes(200 * ms)
	require.Equal(t, of("A", 2), d.promotes("A", "primary-down").Primary)
	require.Empty(t, d.finished, "none of them has served")
}

func TestTimeline(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	heard := d.now
	d.crashes("A")
	d.passes(90 * ms)
	require.Empty(t, d.finished)
	d.serves("B")
	d.passes(10 * ms)
	require.Len(t, d.finished, 1)
	f := d.finished[0]
	require.Equal(t, Failover{
		Kind: registry.KindFailover, Epoch: 2, From: "A", To: "B", Cause: "primary-down", LastHeard: heard, Suspected: heard,
		Declared: heard.Add(20 * ms), Committed: heard.Add(20 * ms), Accepted: heard.Add(100 * ms), Serving: heard.Add(100 * ms),
	}, f)
	require.Equal(t, map[string]float64{"suspected": 0, "declared": 20, "committed": 20, "accepted": 100, "serving": 100}, f.Timeline())
	d.passes(time.Second) // without requests there is no first answer
	note := d.reg.History[len(d.reg.History)-1]
	require.Equal(t, "failover", note.Kind)
	require.Equal(t, f.Timeline(), note.TimelineMS)
	require.Len(t, d.finished, 1, "it is reported once")
}

func TestEveryRuleIsReached(t *testing.T) {
	names := map[string]bool{}
	for _, r := range Rules() {
		require.False(t, names[r.Name], "%s twice", r.Name)
		require.NotEmpty(t, r.When)
		require.NotEmpty(t, r.Do)
		names[r.Name] = true
	}
	reached := map[string]bool{}
	see := func(d *desk) {
		for _, e := range d.story {
			for name := range names {
				if len(e.Detail) > len(name) && e.Text == "rule applies" && e.Detail[:len(name)+1] == name+":" {
					reached[name] = true
				}
			}
		}
	}
	scenario := func(inSync []protocol.UUID, play func(d *desk)) {
		d := deskOf(t, registrytest.Born(t, inSync...).Reg)
		d.m.Lead(false, d.now)
		d.m.Lead(true, d.now)
		d.carryOut()
		d.passes(400 * ms)
		play(d)
		d.passes(time.Second)
		see(d)
	}
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.m.Lead(false, d.now); d.carryOut() })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.crashes("A"); d.passes(100 * ms); d.serves("B") })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.silent["A"] = true; d.passes(400 * ms) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.returns("A", of("A", 2)) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.returns("A", of("A2", 1)) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.damages("A") })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["A"].Disk.OldestUnsyncedMS = 60_000 })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["A"].Maps[0].BusyMS = 60_000 })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["A"].Disk.Full = true })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.closes("A"); d.asks(5 * time.Second) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.closes("A", "B"); d.asks(5 * time.Second) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["B"].Maps[0].Epoch = 9 })
	scenario([]protocol.UUID{"A"}, func(d *desk) { d.crashes("A") })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) {
		s := protocol.DefaultSettings()
		s.Paused = true
		require.NoError(t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
		d.crashes("A")
	})
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.orders(d.m.Switchover(Order{}, d.now)); d.passes(time.Second); d.answersSeal("") })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.orders(d.m.FailOver(Order{}, d.now)) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.orders(d.m.Switchover(Order{}, d.now)); d.crashes("A") })
	scenario([]protocol.UUID{"A"}, func(d *desk) {
		d.crashes("A")
		d.passes(time.Second)
		n, _, err := d.m.Override(Order{To: "B", Reason: "it burnt"}, true, d.now)
		d.orders(n, err)
	})
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["B"].Stopping = true })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["A"].Stopping = true })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { require.NoError(t, d.applies(registrytest.Maintenance("A", true))) })
	scenario([]protocol.UUID{"A"}, func(d *desk) { require.NoError(t, d.applies(registrytest.Maintenance("A", true))) })
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { require.NoError(t, d.applies(registrytest.Members(d.reg.Maps[0].Version, "B", "C"))) })
	scenario([]protocol.UUID{"A", "B", "C"}, func(d *desk) {
		d.joins("D")
		d.passes(200 * ms)
		require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
		d.passes(time.Second)
		require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A", "B", "C", "uD")))
	})
	scenario([]protocol.UUID{"A", "B"}, func(d *desk) { d.silent["A"] = true; d.passes(320 * ms); d.m.PeerHears("m2", "A", 10*ms, d.now) })
	maps := mapsOf(t, 5, "a", "b")
	maps.crashes("a")
	maps.live(time.Minute)
	maps.returns("a", of("ua", 2))
	maps.joins("c")
	maps.live(time.Minute)
	see(maps)
	lost := lostRegistry(t, "A", "B")
	lost.passes(400 * ms)
	see(lost)
	d := unborn(t, "a")
	d.keep = true
	d.passes(1200 * ms)
	d.keep = false
	d.passes(1200 * ms)
	d.joins("b")
	d.passes(time.Second)
	see(d)
	delete(names, ruleAwaited) // it is not logged; see TestDecisionIsAwaitedAndRepeated
	for name := range names {
		require.True(t, reached[name], "no scenario reaches %s", name)
	}
}
