package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// orders requires that an order was accepted, and carries it out.
func (d *desk) orders(n uint64, err error) uint64 {
	d.t.Helper()
	require.NoError(d.t, err, "refused")
	d.carryOut()
	return n
}

// refusesOrder requires that an order is refused with code, and returns why.
func (d *desk) refusesOrder(code problem.Code) func(uint64, error) string {
	return func(_ uint64, err error) string {
		d.t.Helper()
		require.Error(d.t, err, "not refused")
		require.Equal(d.t, code, problem.CodeOf(err), err.Error())
		require.NotEmpty(d.t, err.Error())
		return err.Error()
	}
}

// answersSeal answers the last request for a seal.
func (d *desk) answersSeal(err string) {
	d.t.Helper()
	require.NotEmpty(d.t, d.seals, "there was no request for a seal")
	e := d.seals[len(d.seals)-1]
	d.m.SealAnswered(SealAnswer{Map: e.Map, Order: e.Order, Position: protocol.Position{Epoch: e.Epoch, Seq: 10}, Err: err}, d.now)
	d.carryOut()
}

// switches makes the new primary serve, and the old one follow.
func (d *desk) switches(from, to string) {
	d.nodes[from].Maps = []protocol.MapReport{{Epoch: d.reg.Maps[0].Epoch, Position: protocol.Position{Epoch: d.reg.Maps[0].Epoch, Seq: 11}}}
	d.serves(to)
	d.passes(100 * ms)
}

// ends requires that exactly this order has ended, and returns the effect.
func (d *desk) ends(n uint64) Effect {
	d.t.Helper()
	require.Len(d.t, d.ended, 1)
	require.Equal(d.t, n, d.ended[0].Order)
	return d.ended[0]
}

func (d *desk) abortsBecause(n uint64, why string) {
	d.t.Helper()
	e := d.ends(n)
	require.Contains(d.t, e.Text, why)
	require.Zero(d.t, e.Report)
	require.Empty(d.t, d.m.Prospect(0, d.now).Planned)
}

func TestSwitchover(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	asked := d.now
	n := d.orders(d.m.Switchover(Order{To: "C", Reason: "new disks", By: "ann"}, d.now))
	require.Equal(t, []Effect{{Kind: EffectSeal, Node: "A", Address: "A:1", Order: n, Epoch: 1, To: "C"}}, d.seals)
	require.Empty(t, d.promotions(), "not before the primary has sealed")
	require.Equal(t, "switchover to C, sealing", d.m.Prospect(0, d.now).Planned)
	d.passes(20 * ms)
	d.answersSeal("")
	p := d.promotion()
	require.Equal(t, of("C", 1), p.Primary)
	require.Empty(t, p.Down, "the old primary follows, and stays in sync")
	require.Equal(t, "C took over from A (operator: new disks, by ann)", p.Reason)
	require.Equal(t, protocol.Epoch(2), d.reg.Maps[0].Epoch)
	require.Empty(t, d.ended, "it does not serve yet")
	d.passes(80 * ms)
	d.switches("A", "C")
	e := d.ends(n)
	require.Empty(t, e.Text)
	require.Equal(t, []Failover{e.Report}, d.finished)
	served := asked.Add(200 * ms)
	require.Equal(t, Failover{
		Kind: registry.KindSwitchover, Epoch: 2, From: "A", To: "C", Cause: "operator", Reason: "new disks", By: "ann",
		LastHeard: asked, Suspected: asked, Declared: asked, Asked: asked, Sealed: asked.Add(20 * ms), Committed: asked.Add(20 * ms),
		Accepted: served, Serving: served,
	}, e.Report)
	require.Equal(t, map[string]float64{"asked": 0, "sealed": 20, "committed": 20, "accepted": 200, "serving": 200}, e.Report.Timeline())
	d.passes(time.Second)
	note := d.reg.History[len(d.reg.History)-1]
	require.Equal(t, "switchover", note.Kind)
	require.Equal(t, "switchover from A to C complete (operator: new disks, by ann)", note.Detail)
	require.Equal(t, e.Report.Timeline(), note.TimelineMS)
	require.Empty(t, d.m.Prospect(0, d.now).Planned)
}

func TestSwitchoverToTheBest(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.nodes["C"].Priority = 60
	d.passes(100 * ms)
	d.orders(d.m.Switchover(Order{}, d.now))
	require.Equal(t, protocol.UUID("C"), d.seals[0].To)
}

func TestSwitchoverRefuses(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(d *desk)
		to      string
		code    problem.Code
		why     string
	}{
		{"no such node", func(*desk) {}, "X", problem.NotFound, `no node is named "X"`},
		{"the primary", func(*desk) {}, "A", problem.StaleVersion, "A is the primary already"},
		{"not in sync", func(*desk) {}, "C", problem.WouldLoseData, "C is not in the in-sync set"},
		{"down", func(d *desk) { d.crashes("B"); d.passes(time.Second) }, "B", problem.StaleVersion, "B is down: start it again"},
		{"full disk", func(d *desk) { d.nodes["B"].Disk.Full = true }, "B", problem.StaleVersion, "B has a full disk"},
		{"in maintenance", func(d *desk) { require.NoError(d.t, d.applies(registrytest.Maintenance("B", true))) }, "B", problem.StaleVersion, "client -maintenance B=off"},
		{"stopping", func(d *desk) { d.stops("B") }, "B", problem.StaleVersion, "B is stopping"},
		{"no node named, none healthy", func(d *desk) { d.nodes["B"].Disk.Full = true }, "", problem.WouldLoseData, "B has a full disk"},
		{"no node named, the only one is leaving", func(d *desk) { require.NoError(d.t, d.applies(registrytest.Maintenance("B", true))) }, "", problem.WouldLoseData, "client -maintenance B=off"},
		{"not the leader", func(d *desk) { d.m.Lead(false, d.now) }, "B", problem.NoLeader, "ask the leader"},
		{"learning", func(d *desk) { d.now = d.now.Add(time.Second); d.m.Tick(d.now) }, "B", problem.NoLeader, "ask again in a moment"},
		{"registry behind", func(d *desk) { d.nodes["C"].Maps[0].Epoch = 9; d.passes(time.Second) }, "B", problem.RegistryBehind, "the registry is older"},
		{"the primary does not serve", func(d *desk) { d.nodes["A"].Maps[0].Serving = false }, "B", problem.StaleVersion, "A does not serve at the moment"},
		{"the primary is down", func(d *desk) {
			d.nodes["B"].Disk.OldestUnsyncedMS = 60_000
			d.beats("B")
			d.crashes("A")
			d.passes(600 * ms)
		}, "B", problem.StaleVersion, "A does not serve at the moment"},
		{"the primary is suspected", func(d *desk) { d.silent["A"] = true; d.passes(320 * ms) }, "B", problem.StaleVersion, "A does not serve at the moment"},
		{"another switchover", func(d *desk) { d.orders(d.m.Switchover(Order{}, d.now)) }, "B", problem.StaleVersion, "another change is under way: switchover to B, sealing"},
		{"a decision just made", func(d *desk) { d.keep = true; d.nodes["A"].Disk.OldestUnsyncedMS = 60_000; d.beats("A") }, "B", problem.StaleVersion, "is being decided"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			c.arrange(d)
			if c.name != "learning" && c.name != "a decision just made" && c.name != "the primary is suspected" {
				for name := range d.nodes {
					d.beats(name)
				}
			}
			before := len(d.seals)
			require.Contains(t, d.refusesOrder(c.code)(d.m.Switchover(Order{To: c.to}, d.now)), c.why)
			d.carryOut()
			require.Len(t, d.seals, before)
		})
	}
	d := at(t, registrytest.Founded(t).Reg)
	d.m.reg.Maps = nil
	d.refusesOrder(problem.StaleVersion)(d.m.Switchover(Order{}, d.now))
}

func TestSwitchoverIsGivenUp(t *testing.T) {
	for _, c := range []struct {
		name   string
		happen func(d *desk)
		why    string
	}{
		{"the primary refuses", func(d *desk) { d.answersSeal("B is not connected") }, "the primary did not seal: B is not connected"},
		{"the primary does not answer", func(d *desk) { d.passes(3 * time.Second) }, "not done within 3s"},
		{"the successor dies", func(d *desk) { d.crashes("B"); d.passes(20 * ms) }, "B has just closed its connection"},
		{"the successor's disk is full", func(d *desk) { d.nodes["B"].Disk.Full = true; d.beats("B") }, "B has a full disk"},
		{"the successor restarts", func(d *desk) { d.returns("B", of("B", 2)); d.beats("B") }, "B has been started again"},
		{"the successor leaves the set", func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A", "C")))
		}, "B has left the in-sync set"},
		{"the successor stops", func(d *desk) { d.nodes["B"].Stopping = true; d.beats("B") }, "B is stopping"},
		{"the successor is put in maintenance", func(d *desk) { require.NoError(d.t, d.applies(registrytest.Maintenance("B", true))) }, "B is in maintenance"},
		{"the leadership is lost", func(d *desk) { d.m.Lead(false, d.now) }, "does not lead any more"},
		{"another is promoted", func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Promote(d.reg.Maps[0].Version, of("C", 1))))
		}, "C has become the primary of epoch 2"},
		{"the successor does not serve", func(d *desk) { d.answersSeal(""); d.passes(3 * time.Second) }, "B took over in epoch 2 and does not serve yet"},
		{"the successor dies before it serves", func(d *desk) { d.answersSeal(""); d.crashes("B"); d.passes(100 * ms) }, "B took over in epoch 2 and cannot serve (primary-down)"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
			n := d.orders(d.m.Switchover(Order{To: "B"}, d.now))
			c.happen(d)
			d.carryOut()
			d.abortsBecause(n, c.why)
			require.Empty(t, d.finished)
			d.answersSeal("") // too late
			require.LessOrEqual(t, len(d.promotions()), 2)
		})
	}
}

// If the primary fails during a switchover, a normal failover follows.
func TestPrimaryDiesInTheMiddleOfASwitchover(t *testing.T) {
	for name, before := range map[string]func(d *desk){
		"sealing": func(*desk) {},
		"sealed":  func(d *desk) { d.keep = true; d.answersSeal(""); d.keep = false },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
			n := d.orders(d.m.Switchover(Order{To: "C"}, d.now))
			before(d)
			d.proposed = nil
			d.crashes("A")
			d.passes(600 * ms)
			d.abortsBecause(n, "the primary failed (primary-down): a failover is decided instead")
			require.Equal(t, []protocol.UUID{"A"}, d.promotes("B", "primary-down").Down)
			d.serves("B")
			d.passes(100 * ms)
			require.Len(t, d.finished, 1)
			require.Equal(t, registry.KindFailover, d.finished[0].Kind)
			require.Empty(t, d.finished[0].By)
			require.Zero(t, d.finished[0].Asked)
		})
	}
}

// The primary fails when the promotion is already proposed. Its outcome decides.
func TestPrimaryDiesAfterThePromotionWasAsked(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.keep = true
	n := d.orders(d.m.Switchover(Order{To: "B"}, d.now))
	d.answersSeal("")
	d.crashes("A")
	d.passes(200 * ms)
	require.Empty(t, d.ended)
	require.NoError(t, d.applies(d.proposed[0]))
	d.keep = false
	d.serves("B")
	d.passes(100 * ms)
	require.Equal(t, "B", d.ends(n).Report.To)
}

func TestTwoOrdersAtOnce(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	n := d.orders(d.m.Switchover(Order{To: "B"}, d.now))
	d.refusesOrder(problem.StaleVersion)(d.m.Switchover(Order{To: "C"}, d.now))
	d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{To: "C"}, d.now))
	d.answersSeal("")
	d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{To: "C"}, d.now))
	d.switches("A", "B")
	require.Equal(t, "B", d.ends(n).Report.To)
	require.Len(t, d.promotions(), 1)
}

// The primary's own request changed the version first. The promotion must be proposed
// again.
func TestSwitchoverOutlivesAnotherVersion(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.orders(d.m.Switchover(Order{To: "B"}, d.now))
	d.keep = true
	d.answersSeal("")
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A", "B", "C")))
	d.keep = false
	d.passes(20 * ms)
	require.Len(t, d.promotions(), 2)
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}

// A late answer, or one to an earlier order, must not count as a seal.
func TestLateSealAnswer(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.orders(d.m.Switchover(Order{To: "B"}, d.now))
	first := d.seals[0]
	d.answersSeal("no")
	d.orders(d.m.Switchover(Order{To: "B"}, d.now))
	d.m.SealAnswered(SealAnswer{Order: first.Order, Position: protocol.Position{Epoch: 1, Seq: 10}}, d.now)
	d.carryOut()
	require.Empty(t, d.promotions())
	d.answersSeal("")
	require.Len(t, d.promotions(), 1)
	d.answersSeal("")
	d.passes(20 * ms)
	require.Len(t, d.promotions(), 1)
}

func TestPlannedChangesWorkWhilePaused(t *testing.T) {
	paused := func() *desk {
		c := registrytest.Born(t, "A", "B")
		s := protocol.DefaultSettings()
		s.Paused = true
		c.Does(registry.Command{SetConfig: &registry.SetConfig{Settings: s}})
		return at(t, c.Reg)
	}
	d := paused()
	d.orders(d.m.Switchover(Order{}, d.now))
	d.answersSeal("")
	require.Len(t, d.promotions(), 1)

	d = paused()
	d.nodes["A"].Stopping = true
	d.beats("A")
	d.answersSeal("")
	d.promotes("B", "primary-stopping: A is stopping")

	d = paused()
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("client -resume")
	n := d.orders(d.m.FailOver(Order{By: "ann", Reason: "A burnt"}, d.now))
	require.Equal(t, []protocol.UUID{"A"}, d.promotes("B", "operator: A burnt, by ann").Down)
	d.serves("B")
	d.passes(100 * ms)
	require.Equal(t, "B", d.ends(n).Report.To)

	d = paused()
	d.orders(d.m.Switchover(Order{}, d.now))
	d.crashes("A")
	d.passes(time.Second)
	require.Len(t, d.ended, 1)
	d.refusesBecause("client -resume")
}

// A failed automatic switchover must not be repeated without a pause, because each
// attempt seals the primary.
func TestAutomaticSwitchoverBacksOff(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	d.carryOut()
	require.Len(t, d.seals, 1)
	for i, pause := range []time.Duration{1, 2, 4, 8} {
		d.answersSeal("no")
		d.passes(pause*time.Second - 20*ms)
		require.Len(t, d.seals, i+1)
		d.passes(30 * ms)
		require.Len(t, d.seals, i+2)
	}
	d.answersSeal("no")
	d.nodes["A"].Stopping = true
	d.beats("A")
	require.Len(t, d.seals, 6, "another reason waits for itself alone")
}

// stops makes a node report that it is stopping.
func (d *desk) stops(name string) {
	d.t.Helper()
	d.nodes[name].Stopping = true
	d.beats(name)
}

func TestStoppingPrimaryHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.stops("A")
	require.Equal(t, protocol.UUID("B"), d.seals[0].To)
	d.answersSeal("")
	d.promotes("B", "primary-stopping: A is stopping")
	d.switches("A", "B")
	require.Equal(t, registry.KindSwitchover, d.finished[0].Kind)
	require.Equal(t, "A is stopping", d.finished[0].Reason)
	d.passes(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].Leaving, "then it leaves the set")
}

func TestStoppingStandbyLeaves(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.stops("B")
	require.Equal(t, []protocol.UUID{"B"}, d.reg.Maps[0].Leaving)
	require.Empty(t, d.seals)
	d.passes(time.Second)
	require.Len(t, d.proposed, 1, "it is asked once")
	d.stops("C")
	require.Equal(t, []protocol.UUID{"B", "C"}, d.reg.Maps[0].Leaving)
}

func TestStoppingTogether(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.stops("B")
	d.stops("A")
	d.passes(100 * ms)
	require.Empty(t, d.seals, "B is about to go as well")
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "A is stopping, and no standby can take over: B is stopping")
	require.Len(t, d.told("switchover waits"), 1)
	d.passes(time.Second)
	require.Len(t, d.told("switchover waits"), 1, "the same reason is logged once")
	d.crashes("A")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
}

func TestPrimaryWithoutStandbysStops(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.stops("A")
	d.passes(time.Second)
	require.Empty(t, d.seals)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "only A holds every acknowledged write")
}

func TestStoppingNodeIsNotTakenIn(t *testing.T) {
	c := registrytest.Born(t, "A")
	c.Does(wants(c.Reg, 2))
	c.Does(registrytest.Members(c.Version(), "A"))
	d := at(t, c.Reg)
	require.Len(t, d.reg.Maps[0].Members, 2, "B is taken in")
	c = registrytest.Born(t, "A")
	c.Does(wants(c.Reg, 2))
	c.Does(registrytest.Members(c.Version(), "A"))
	d = deskOf(t, c.Reg)
	d.nodes["B"].Stopping = true
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, d.reg.Maps[0].Members)
}

func TestPrimaryInMaintenanceHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	d.carryOut()
	d.answersSeal("")
	p := d.promotes("B", "primary-maintenance: A is in maintenance")
	require.Empty(t, p.Down)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].HeldOut)
	require.Equal(t, []protocol.UUID{"A"}, d.reg.Maps[0].Leaving, "the new primary removes it")
}

func TestPrimaryInMaintenanceWaitsForAStandby(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	d.carryOut()
	d.passes(time.Second)
	require.Empty(t, d.seals)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "A is in maintenance, and no standby can take over")
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A", "B")))
	d.carryOut()
	require.Equal(t, protocol.UUID("B"), d.seals[0].To, "as soon as there is one")
}

// The reason why a failover had to wait must disappear when the primary returns.
func TestAWaitingSwitchoverHasItsOwnReason(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("A is down")
	require.NoError(t, d.applies(registrytest.Maintenance("A", true)))
	delete(d.refusing, "A")
	d.passes(time.Second)
	p := d.m.Prospect(0, d.now)
	require.Equal(t, "switchover-wanted", p.Rule)
	require.Equal(t, "no other replica is in sync: only A holds every acknowledged write", p.Reason)
}

func TestPrimaryThatIsNoMemberHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Members(d.reg.Maps[0].Version, "B", "C")))
	d.carryOut()
	d.answersSeal("")
	d.promotes("B", "primary-leaving: A is not a member any more")
}

// B is in maintenance when A fails. As the only candidate, B is promoted. It hands over
// as soon as another replica is in sync.
func TestMaintenanceWhileThePrimaryDies(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	d.crashes("A")
	d.passes(100 * ms)
	require.Equal(t, []protocol.UUID{"A"}, d.promotes("B", "primary-down").Down)
	d.serves("B")
	d.passes(100 * ms)
	require.Contains(t, d.m.Prospect(0, d.now).Planned, "B is in maintenance, and no standby can take over")
	require.NoError(t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 2, of("B", 1), "B", "C")))
	d.carryOut()
	d.forget()
	d.passes(10 * ms)
	require.Empty(t, d.promotions())
	require.Equal(t, "switchover to C, sealing", d.m.Prospect(0, d.now).Planned)
}

// The other replica in sync is up, but cannot be promoted. The command must say so, or
// the registry would always refuse the one in maintenance.
func TestMaintenanceWhileTheOtherCannot(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	d.nodes["C"].Disk.Full = true
	d.passes(100 * ms)
	d.crashes("A")
	d.passes(100 * ms)
	p := d.promotes("B", "primary-down")
	require.Equal(t, []protocol.UUID{"C"}, p.Unfit)
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}
