package failover

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestOperatorsFailover(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	n := d.orders(d.m.FailOver(Order{To: "C", Reason: "A is slow", By: "ann"}, d.now))
	p := d.promotes("C", "operator: A is slow, by ann")
	require.Empty(t, p.Down, "the old primary lives")
	require.Empty(t, d.seals)
	d.switches("A", "C")
	require.Equal(t, registry.KindFailover, d.ends(n).Report.Kind)
	require.Equal(t, "operator", d.finished[0].Cause)
}

func TestOperatorsFailoverRefuses(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.Contains(t, d.refusesOrder(problem.WouldLoseData)(d.m.FailOver(Order{To: "C"}, d.now)), "not in the in-sync set")
	d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{To: "A"}, d.now))
	d.refusesOrder(problem.NotFound)(d.m.FailOver(Order{To: "X"}, d.now))
	d.nodes["B"].Disk.Full = true
	d.beats("B")
	require.Contains(t, d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{}, d.now)), "B has a full disk")

	d = at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	require.Contains(t, d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{To: "B"}, d.now)), "another replica holds every acknowledged write as well")

	d = at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	require.Contains(t, d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{}, d.now)), "client -maintenance B=off", "A itself is there to stay")
	d.silent["A"] = true
	d.passes(time.Second)
	d.promotes("B", "primary-down")
}

// Every monitor, client and hook reads the reason again.
func TestOrdersWithAnImpossibleReasonChangeNothing(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	for _, bad := range []string{strings.Repeat("<", protocol.MaxReason+1), "zero\x00"} {
		d.refusesOrder(problem.BadRequest)(d.m.Switchover(Order{Reason: bad}, d.now))
		d.refusesOrder(problem.BadRequest)(d.m.FailOver(Order{Reason: bad}, d.now))
		_, _, err := d.m.Override(Order{To: "B", Reason: bad}, true, d.now)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		_, err = d.m.Adoption(AdoptOrder{Reason: bad, Force: true}, d.now)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
	}
	reason := strings.Repeat("<", protocol.MaxReason)
	d.orders(d.m.FailOver(Order{Reason: reason}, d.now))
	d.promotes("B", "operator: "+reason)
}

// A replica with a full disk can answer reads. So it may replace a failed primary, but
// not a healthy one.
func TestOperatorsFailoverToAFullDisk(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	s := protocol.DefaultSettings()
	s.Paused = true
	c.Does(registry.Command{SetConfig: &registry.SetConfig{Settings: s}})
	d := at(t, c.Reg)
	d.nodes["B"].Disk.Full = true
	d.beats("B")
	require.Contains(t, d.refusesOrder(problem.StaleVersion)(d.m.FailOver(Order{To: "B"}, d.now)), "B has a full disk")
	d.crashes("A")
	d.passes(time.Second)
	d.orders(d.m.FailOver(Order{}, d.now))
	d.carryOut()
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}

// The primary fails and is heard again while an ordered failover waits for the
// registry. The order must go on.
func TestOrderedFailoverKeepsItsStory(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.keep = true
	n := d.orders(d.m.FailOver(Order{By: "ann"}, d.now))
	d.crashes("A")
	d.passes(100 * ms)
	require.True(t, d.down("A"))
	delete(d.refusing, "A")
	d.beats("A")
	d.passes(600 * ms)
	d.keep = false
	require.NoError(t, d.applies(d.proposed[len(d.proposed)-1]))
	d.switches("A", "B")
	require.Equal(t, "ann", d.ends(n).Report.By)
}

func (d *desk) overrides(o Order, stopped bool) (uint64, string) {
	d.t.Helper()
	n, loss, err := d.m.Override(o, stopped, d.now)
	return d.orders(n, err), loss
}

func TestOverrideByAnOperator(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 7}
	d.passes(100 * ms)
	d.crashes("A")
	d.crashes("B")
	d.passes(time.Second)
	d.refusesBecause("A is down", "B is down")
	_, _, err := d.m.Override(Order{To: "C", Reason: "burnt"}, false, d.now)
	require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
	require.ErrorContains(t, err, "A was heard 1s ago, and may still answer clients")
	require.ErrorContains(t, err, "-primary-is-stopped")
	n, loss := d.overrides(Order{To: "C", Reason: "burnt", By: "ann"}, true)
	require.Equal(t, "C ends at 1.7, A was last heard at 1.10, B was last heard at 1.10: at least 3 records are lost, and whatever was acknowledged later", loss)
	r := d.reg.Maps[0]
	require.Equal(t, of("C", 1), r.Primary)
	require.Equal(t, []protocol.UUID{"C"}, r.InSync)
	require.Equal(t, protocol.Epoch(2), r.OverrideEpoch)
	require.Contains(t, d.reg.History[len(d.reg.History)-1].Detail, loss)
	d.serves("C")
	d.passes(100 * ms)
	require.Equal(t, registry.KindOverride, d.ends(n).Report.Kind)
}

func TestOverrideAfterAMinuteNeedsNoWord(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.crashes("A")
	d.passes(59 * time.Second)
	_, _, err := d.m.Override(Order{To: "C", Reason: "burnt"}, false, d.now)
	require.Error(t, err)
	d.passes(1100 * ms)
	d.overrides(Order{To: "C", Reason: "burnt"}, false)
	require.Equal(t, of("C", 1), d.reg.Maps[0].Primary)
}

func TestOverrideRefuses(t *testing.T) {
	dead := func() *desk {
		d := at(t, registrytest.Born(t, "A").Reg)
		d.crashes("A")
		d.passes(time.Second)
		return d
	}
	paused := func() *desk { // A has crashed, and B is in sync
		c := registrytest.Born(t, "A", "B")
		s := protocol.DefaultSettings()
		s.Paused = true
		c.Does(registry.Command{SetConfig: &registry.SetConfig{Settings: s}})
		d := at(t, c.Reg)
		d.crashes("A")
		d.passes(time.Second)
		return d
	}
	for _, c := range []struct {
		name    string
		arrange func() *desk
		order   Order
		code    problem.Code
		why     string
	}{
		{"without a reason", dead, Order{To: "C", Reason: " "}, problem.BadRequest, "needs a reason"},
		{"without a name", dead, Order{Reason: "burnt"}, problem.BadRequest, "names a node"},
		{"of an unknown node", dead, Order{To: "X", Reason: "burnt"}, problem.NotFound, `no node is named "X"`},
		{"to a replica in sync", paused, Order{To: "B", Reason: "burnt"}, problem.StaleVersion, "a failover to it loses nothing"},
		{"to a replica in sync that is down", dead, Order{To: "A", Reason: "burnt"}, problem.StaleVersion, "A is down: start it again"},
		{"with every node down", func() *desk { d := paused(); d.crashes("B"); d.crashes("C"); d.passes(time.Second); return d }, Order{To: "B", Reason: "burnt"}, problem.StaleVersion, "B is down: start it again"},
		{"to who is down", func() *desk { d := dead(); d.crashes("C"); d.passes(time.Second); return d }, Order{To: "C", Reason: "burnt"}, problem.StaleVersion, "C is down"},
		{"to who is stopping", func() *desk { d := dead(); d.nodes["C"].Stopping = true; d.beats("C"); return d }, Order{To: "C", Reason: "burnt"}, problem.StaleVersion, "C is stopping"},
		{"while the primary is heard", func() *desk { return at(t, registrytest.Born(t, "A").Reg) }, Order{To: "C", Reason: "burnt"}, problem.WouldLoseData, "a switchover loses nothing"},
		{"while another holds everything", paused, Order{To: "C", Reason: "burnt"}, problem.WouldLoseData, "B holds every acknowledged write"},
		{"by a follower", func() *desk { d := dead(); d.m.Lead(false, d.now); return d }, Order{To: "C", Reason: "burnt"}, problem.NoLeader, "ask the leader"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := c.arrange()
			n, loss, err := d.m.Override(c.order, true, d.now)
			require.Contains(t, d.refusesOrder(c.code)(n, err), c.why)
			require.Empty(t, loss)
			d.carryOut()
			require.Zero(t, d.reg.Maps[0].OverrideEpoch)
		})
	}
}

// This monitor started after the failure and has heard only C.
func TestOverrideByAMonitorThatKnowsNothing(t *testing.T) {
	d := deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.refusing["A"], d.refusing["B"] = true, true
	d.passes(2 * time.Minute)
	_, _, err := d.m.Override(Order{To: "C", Reason: "burnt"}, false, d.now)
	require.Error(t, err)
	require.ErrorContains(t, err, "A has not been heard since this monitor started")
	_, loss := d.overrides(Order{To: "C", Reason: "burnt"}, true)
	require.Contains(t, loss, "nothing is known of A, B")
	require.Contains(t, d.reg.History[len(d.reg.History)-1].Detail, "never heard by the deciding monitor")
}

// An operator may delete the data of a node in maintenance. So Needed must say whether
// its copy is still needed.
func TestWhetherANodeInMaintenanceIsNeeded(t *testing.T) {
	for _, c := range []struct {
		name    string
		nodes   []protocol.UUID
		arrange func(d *desk)
		node    string
		why     string
		passing bool
	}{
		{"the only copy", []protocol.UUID{"A"}, func(*desk) {}, "A", "A holds the only copy of every acknowledged write", false},
		{"the primary, before the switchover", []protocol.UUID{"A", "B"}, func(*desk) {}, "A", "A is still in sync", true},
		{"the primary, whose standby is down", []protocol.UUID{"A", "B"}, func(d *desk) { d.crashes("B"); d.passes(time.Second) }, "A", "no other node can take over: no replica that holds every acknowledged write can take over now: B is down", false},
		{"a standby, before it has left", []protocol.UUID{"A", "B"}, func(*desk) {}, "B", "B is still in sync", true},
		{"a standby whose primary is down", []protocol.UUID{"A", "B"}, func(d *desk) {
			d.keep = true
			d.crashes("A")
			d.passes(200 * ms)
		}, "B", "A cannot serve, and B may have to take over", false},
		{"a standby that has left", []protocol.UUID{"A", "B"}, func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
		}, "B", "", false},
		{"a standby without which no write is taken", []protocol.UUID{"A", "B"}, func(d *desk) {
			s := d.reg.Settings
			s.MinCopies = 2
			require.NoError(d.t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
			require.NoError(d.t, d.applies(registrytest.Change(d.reg.Maps[0].Version, 1, of("A", 1), "A")))
		}, "B", "all writes are refused without it, since min_copies is 2", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, c.nodes...).Reg)
			c.arrange(d)
			why, _ := d.m.Needed(c.node, d.now)
			require.Empty(t, why, "it is not in maintenance")
			require.NoError(t, d.applies(registrytest.Maintenance(c.node, true)))
			why, passing := d.m.Needed(c.node, d.now)
			require.Equal(t, c.passing, passing)
			if c.why == "" {
				require.Empty(t, why)
			}
			require.Contains(t, why, c.why)
		})
	}
}
