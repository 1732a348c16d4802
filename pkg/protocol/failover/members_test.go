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

// wants returns the command that sets the number of wanted copies.
func wants(reg registry.Registry, n int) registry.Command {
	s := reg.Settings
	s.WantCopies = n
	return registry.Command{SetConfig: &registry.SetConfig{Settings: s}}
}

func (d *desk) wants(n int) {
	d.t.Helper()
	require.NoError(d.t, d.applies(wants(d.reg, n)))
	d.carryOut()
}

// threeAndSpares returns a monitor with the members A, B and C, of which inSync are in
// sync, and the spares D and E.
func threeAndSpares(t *testing.T, inSync ...protocol.UUID) *desk {
	t.Helper()
	d := at(t, registrytest.Born(t, inSync...).Reg)
	d.joins("D")
	d.joins("E")
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members())
	require.Equal(t, []string{"D", "E"}, d.m.Spares(0, d.now))
	d.forget()
	return d
}

func (d *desk) members() []protocol.UUID { return d.reg.Maps[0].Members }

// sync makes the primary set the in-sync set.
func (d *desk) sync(inSync ...protocol.UUID) {
	d.t.Helper()
	r := d.reg.Maps[0]
	require.NoError(d.t, d.applies(registrytest.Change(r.Version, r.Epoch, r.Primary, inSync...)))
	d.carryOut()
}

const replaceAfter = 30 * time.Second

func TestSpareTakesThePlaceOfAMissingMember(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	d.crashes("B")
	d.passes(100 * ms)
	d.sync("A", "C")
	d.passes(replaceAfter - 300*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members(), "its place is kept for a while")
	d.passes(400 * ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members())
	last := d.reg.History[len(d.reg.History)-1]
	require.Equal(t, registry.KindReplaced, last.Kind)
	require.Equal(t, "B has not been heard for 30s: D takes its place", last.Detail)
	d.passes(2 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members(), "only one spare replaces the same member")
	delete(d.refusing, "B")
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members())
	require.Equal(t, []string{"B", "E"}, d.m.Spares(0, d.now), "it is a spare now")
}

func TestMissingMemberIsNotReplaced(t *testing.T) {
	for name, arrange := range map[string]func(d *desk){
		"it returns in time":         func(d *desk) { d.passes(replaceAfter - time.Second); delete(d.refusing, "B") },
		"there is no spare":          func(d *desk) { d.crashes("D"); d.crashes("E") },
		"no spare is well":           func(d *desk) { d.nodes["D"].Disk.Full = true; d.damages("E") },
		"every spare is stopping":    func(d *desk) { d.nodes["D"].Stopping, d.nodes["E"].Stopping = true, true },
		"it is in maintenance":       func(d *desk) { require.NoError(d.t, d.applies(registrytest.Maintenance("B", true))) },
		"the primary does not serve": func(d *desk) { d.nodes["A"].Maps[0].Serving = false },
		"no member must be replaced": func(d *desk) {
			s := d.reg.Settings
			s.ReplaceAfter = 0
			require.NoError(d.t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := threeAndSpares(t, "A", "C")
			d.crashes("B")
			d.passes(100 * ms)
			arrange(d)
			d.passes(3 * replaceAfter)
			require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members())
		})
	}
}

func TestSpareSkipsWhoIsNeverPromoted(t *testing.T) {
	d := threeAndSpares(t, "A", "C")
	d.nodes["D"].Priority = 0
	d.passes(200 * ms)
	d.crashes("B")
	d.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uE"}, d.members())
	d.crashes("C")
	d.passes(replaceAfter + 200*ms)
	require.Contains(t, d.members(), protocol.UUID("uD"), "it holds a copy if there is no other spare")
}

// If the primary is missing, the failover comes first.
func TestMissingPrimaryIsReplacedAfterTheFailover(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	d.crashes("A")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
	d.serves("B")
	d.sync("B", "C")
	d.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"B", "C", "uD"}, d.members())

	d = threeAndSpares(t, "A")
	d.crashes("A")
	d.passes(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members(), "no replica can take over: the member stays")
}

// This monitor does not hear the member, but the primary still has it in sync. It must
// stay until the spare is in sync.
func TestMissingMemberThatIsInSyncStaysUntilTheSpareIs(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	d.silent["B"] = true
	d.passes(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, d.members())
	require.Empty(t, d.reg.Maps[0].Leaving)
	d.passes(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, d.members(), "one spare for one")
	d.sync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members())
	require.Equal(t, []protocol.UUID{"B"}, d.reg.Maps[0].Leaving)
}

// If the member returns before the spare is in sync, the spare must leave again.
func TestMissingMemberThatReturnsKeepsItsPlace(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	d.silent["B"] = true
	d.passes(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, d.members())
	delete(d.silent, "B")
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members())
}

func TestSurplusMembersLeave(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	d.nodes["B"].Priority = 10
	d.passes(200 * ms)
	d.wants(2)
	require.Equal(t, []protocol.UUID{"A", "C"}, d.members(), "the lowest priority first")
	require.Equal(t, []protocol.UUID{"B"}, d.reg.Maps[0].Leaving)

	d = threeAndSpares(t, "A", "B", "C")
	d.nodes["A"].Priority = 1
	d.passes(200 * ms)
	d.wants(1)
	require.Equal(t, []protocol.UUID{"A"}, d.members(), "but never the primary")

	d = threeAndSpares(t, "A")
	d.wants(2)
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members(), "which of the two gets there first is not known yet")
	d.sync("A", "C")
	require.Equal(t, []protocol.UUID{"A", "C"}, d.members())
}

func TestRemovedStandbyIsReplacedFirst(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	require.NoError(t, d.m.MayRemove("B", d.now))
	require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	d.carryOut()
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, d.members(), "its copy counts until the spare's does")
	d.sync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members())
	d.sync("A", "C", "uD")
	d.passes(time.Second)
	require.Contains(t, d.reg.Nodes, "B", "it is still there")
	require.Equal(t, []string{"E"}, d.m.Spares(0, d.now), "and no spare")
	d.crashes("B")
	d.passes(100 * ms)
	require.NotContains(t, d.reg.Nodes, "B")
	for _, n := range d.m.Nodes() {
		require.NotEqual(t, "B", n.Entry.Name)
	}
}

// A missing member must not take the place that the spare for a removed node needs.
func TestRemovedStandbyLeavesBesideAMissingOne(t *testing.T) {
	d := threeAndSpares(t, "A", "B")
	d.crashes("C")
	require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, d.members())
	d.sync("A", "B", "uD")
	d.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "uD", "uE"}, d.members(), "it makes room for the second")
	d.sync("A", "B", "uD", "uE")
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "uD", "uE"}, d.members())
}

func TestRemovedStandbyLeavesAtOnceWithoutSpares(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	d.carryOut()
	require.Equal(t, []protocol.UUID{"A", "C"}, d.members())
	require.Equal(t, []protocol.UUID{"B"}, d.reg.Maps[0].Leaving)
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, d.members(), "it does not come back")
}

// A node became primary while it was being removed. It must hand over as soon as
// another replica can take over.
func TestRemovedNodeThatBecamePrimaryHandsOver(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.keep = true
	require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	d.crashes("A")
	d.keep = false
	d.passes(100 * ms)
	d.passes(600 * ms) // the first proposal had no outcome
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
	d.serves("B")
	d.passes(100 * ms)
	require.NotContains(t, d.members(), protocol.UUID("B"))
	d.sync("B", "C")
	d.passes(100 * ms)
	require.Equal(t, protocol.UUID("C"), d.seals[0].To)
}

// A removed node is refused if it returns with its old directory. With a new one it
// joins like any other node.
func TestRemovedNodeComesBack(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	d.carryOut()
	d.sync("A", "C")
	d.crashes("B")
	d.passes(100 * ms)
	require.NotContains(t, d.reg.Nodes, "B")
	d.returns("B", of("B", 2))
	err := d.m.Heard(*d.nodes["B"], d.now)
	require.Error(t, err)
	require.Equal(t, problem.Forbidden, problem.CodeOf(err))
	require.ErrorContains(t, err, "start it with an empty one")
	d.passes(time.Second)
	require.NotContains(t, d.reg.Nodes, "B")
	d.returns("B", of("B2", 1))
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "B2"}, d.members())
}

func TestMayRemove(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	require.NoError(t, d.m.MayRemove("B", d.now))
	require.NoError(t, d.m.MayRemove("C", d.now), "it is not in sync")
	require.NoError(t, d.m.MayRemove("X", d.now), "the registry refuses it")
	d.crashes("A")
	d.passes(30 * ms)
	err := d.m.MayRemove("B", d.now)
	require.Error(t, err)
	require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
	require.ErrorContains(t, err, "B is the only replica of map default in sync that is well")
}

func TestSpareIsAskedForOnce(t *testing.T) {
	d := threeAndSpares(t, "A", "B", "C")
	for _, name := range []string{"D", "E", "B"} {
		d.crashes(name)
		d.passes(100 * ms)
	}
	asked := func() (of []string) {
		for _, e := range d.reg.History {
			if e.Kind == registry.KindNoSpare {
				of = append(of, e.Node)
			}
		}
		return of
	}
	d.passes(replaceAfter - 500*ms)
	require.Empty(t, asked())
	d.passes(3 * replaceAfter)
	require.Equal(t, []string{"B"}, asked())
	require.Contains(t, d.reg.History[len(d.reg.History)-1].Detail, "start another node")
	delete(d.refusing, "B")
	d.passes(time.Second)
	d.crashes("B")
	d.passes(replaceAfter + time.Second)
	require.Equal(t, []string{"B", "B"}, asked(), "it was back meanwhile")

	d = threeAndSpares(t, "A", "B", "C")
	d.crashes("B")
	d.passes(2 * replaceAfter)
	require.Empty(t, asked(), "one steps in")
}

// A monitor that is suspended now and then must still count how long a node is missing,
// without the time in which it could hear no node.
func TestStallsDoNotBeginTheWaitForAMemberAnew(t *testing.T) {
	d := threeAndSpares(t, "A", "C")
	d.crashes("B")
	d.passes(100 * ms)
	const stall, each = 300 * ms, 3 * time.Second
	for range replaceAfter/each - 1 {
		d.passes(each)
		d.now = d.now.Add(stall).Truncate(100 * ms)
	}
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members())
	d.passes(each + 500*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, d.members())
}

func unborn(t *testing.T, names ...string) *desk {
	t.Helper()
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	d := deskOf(t, c.Reg)
	d.passes(time.Second)
	for _, n := range names {
		d.joins(n)
	}
	return d
}

func (d *desk) joins(n string) {
	d.nodes[n] = &protocol.NodeReport{Name: n, UUID: protocol.UUID("u" + n), Boot: boot(1), Address: n + ":1", Priority: 50}
}

func TestBirthAtOnceWhenAllWantedCopiesAreThere(t *testing.T) {
	d := unborn(t, "b", "a", "c")
	d.passes(110 * ms)
	require.Equal(t, []protocol.UUID{"ua", "ub"}, d.reg.Maps[0].Members)
	require.Equal(t, of("ua", 1), d.reg.Maps[0].Primary)
	require.Equal(t, []protocol.UUID{"ua"}, d.reg.Maps[0].InSync)
}

func TestBirthWithTheLowestNameOfTheFirstSecond(t *testing.T) {
	d := unborn(t, "b")
	d.refusesBecause("no primary yet")
	d.passes(time.Second)
	require.Zero(t, d.reg.Maps[0].Version)
	d.passes(110 * ms)
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
	d.joins("a")
	d.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"ub", "ua"}, d.reg.Maps[0].Members, "members-wanted")
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
}

// The monitor restarts after the first node was registered, before the map has members.
// The wait for more nodes then begins again.
func TestBirthWaitBeginsAnewWithTheMonitor(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	c.Does(registrytest.Register("B", 1))
	d := deskOf(t, c.Reg)
	d.nodes["B"].Maps = nil
	d.passes(900 * ms)
	require.Empty(t, d.proposed)
	d.passes(300 * ms)
	require.Equal(t, of("B", 1), d.reg.Maps[0].Primary)
}

func TestFirstPrimaryIsNotACorruptOne(t *testing.T) {
	d := unborn(t, "a", "b")
	d.damages("a")
	d.passes(110 * ms)
	require.Equal(t, of("ub", 1), d.reg.Maps[0].Primary)
}

// Three monitors that were started without -peers have three registries. Each would
// form a cluster of the same nodes.
func TestANodeOfMoreMonitorsThanThereAreIsNotTakenIn(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.Does(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	d := deskOf(t, c.Reg)
	d.nodes["A"] = &protocol.NodeReport{Name: "A", UUID: "A", Boot: boot(1), Address: "A:1", StrayMonitors: 2}
	d.passes(3 * time.Second)
	require.Empty(t, d.proposed)
	err := d.m.Heard(*d.nodes["A"], d.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	heard := d.m.Witnesses(d.now)
	require.Len(t, heard, 1)
	require.Contains(t, heard[0].Why, "start all monitors with the same -peers")
	d.nodes["A"].StrayMonitors = 0
	d.passes(3 * time.Second)
	require.Equal(t, protocol.UUID("A"), d.reg.Maps[0].Primary.UUID)
	require.Empty(t, d.m.Witnesses(d.now)[0].Why)

	// A registry in use accepts such a node: it cannot form a second cluster.
	d.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B", Boot: boot(1), Address: "B:1", StrayMonitors: 1}
	d.passes(time.Second)
	require.Contains(t, d.reg.Nodes, "B")
}
