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
	s.ReplicationFactor = n
	return registry.Command{SetSettings: &registry.SetSettings{Settings: s}}
}

func (f *fixture) wants(n int) {
	f.t.Helper()
	require.NoError(f.t, f.applies(wants(f.reg, n)))
	f.carryOut()
}

// threeAndSpares returns a monitor with the members A, B and C, of which inSync are in
// sync, and the spares D and E.
func threeAndSpares(t *testing.T, inSync ...protocol.UUID) *fixture {
	t.Helper()
	f := at(t, registrytest.Bootstrapped(t, inSync...).Reg)
	f.joins("D")
	f.joins("E")
	f.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
	require.Equal(t, []string{"D", "E"}, f.m.Spares(0, f.now))
	f.forget()
	return f
}

func (f *fixture) members() []protocol.UUID { return f.reg.Maps[0].Members }

// sync makes the primary set the in-sync set.
func (f *fixture) sync(inSync ...protocol.UUID) {
	f.t.Helper()
	r := f.reg.Maps[0]
	require.NoError(f.t, f.applies(registrytest.Change(r.Version, r.Epoch, r.Primary, inSync...)))
	f.carryOut()
}

const replaceAfter = 30 * time.Second

func TestSpareTakesThePlaceOfAMissingMember(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.crashes("B")
	f.passes(100 * ms)
	f.sync("A", "C")
	f.passes(replaceAfter - 300*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "its place is kept for a while")
	f.passes(400 * ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	last := f.reg.History[len(f.reg.History)-1]
	require.Equal(t, registry.KindReplaced, last.Kind)
	require.Equal(t, "B has not been heard for 30s: D takes its place", last.Detail)
	f.passes(2 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members(), "only one spare replaces the same member")
	delete(f.rejecting, "B")
	f.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	require.Equal(t, []string{"B", "E"}, f.m.Spares(0, f.now), "it is a spare now")
}

func TestMissingMemberIsNotReplaced(t *testing.T) {
	for name, arrange := range map[string]func(f *fixture){
		"it returns in time":         func(f *fixture) { f.passes(replaceAfter - time.Second); delete(f.rejecting, "B") },
		"there is no spare":          func(f *fixture) { f.crashes("D"); f.crashes("E") },
		"no spare is well":           func(f *fixture) { f.nodes["D"].Disk.Full = true; f.damages("E") },
		"every spare is stopping":    func(f *fixture) { f.nodes["D"].Stopping, f.nodes["E"].Stopping = true, true },
		"it is in maintenance":       func(f *fixture) { require.NoError(f.t, f.applies(registrytest.Maintenance("B", true))) },
		"the primary does not serve": func(f *fixture) { f.nodes["A"].Maps[0].Serving = false },
		"no member must be replaced": func(f *fixture) {
			s := f.reg.Settings
			s.ReplaceAfter = 0
			require.NoError(f.t, f.applies(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := threeAndSpares(t, "A", "C")
			f.crashes("B")
			f.passes(100 * ms)
			arrange(f)
			f.passes(3 * replaceAfter)
			require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
		})
	}
}

func TestSpareSkipsWhoIsNeverPromoted(t *testing.T) {
	f := threeAndSpares(t, "A", "C")
	f.nodes["D"].Priority = 0
	f.passes(200 * ms)
	f.crashes("B")
	f.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uE"}, f.members())
	f.crashes("C")
	f.passes(replaceAfter + 200*ms)
	require.Contains(t, f.members(), protocol.UUID("uD"), "it holds a copy if there is no other spare")
}

// If the primary is missing, the failover comes first.
func TestMissingPrimaryIsReplacedAfterTheFailover(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.crashes("A")
	f.passes(100 * ms)
	f.promotes("B", "primary-down")
	f.serves("B")
	f.sync("B", "C")
	f.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"B", "C", "uD"}, f.members())

	f = threeAndSpares(t, "A")
	f.crashes("A")
	f.passes(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "no replica can take over: the member stays")
}

// This monitor does not hear the member, but the primary still has it in sync. It must
// stay until the spare is in sync.
func TestMissingMemberThatIsInSyncStaysUntilTheSpareIs(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.silent["B"] = true
	f.passes(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	require.Empty(t, f.reg.Maps[0].Leaving)
	f.passes(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members(), "one spare for one")
	f.sync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)
}

// If the member returns before the spare is in sync, the spare must leave again.
func TestMissingMemberThatReturnsKeepsItsPlace(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.silent["B"] = true
	f.passes(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	delete(f.silent, "B")
	f.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
}

func TestSurplusMembersLeave(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.nodes["B"].Priority = 10
	f.passes(200 * ms)
	f.wants(2)
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members(), "the lowest priority first")
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)

	f = threeAndSpares(t, "A", "B", "C")
	f.nodes["A"].Priority = 1
	f.passes(200 * ms)
	f.wants(1)
	require.Equal(t, []protocol.UUID{"A"}, f.members(), "but never the primary")

	f = threeAndSpares(t, "A")
	f.wants(2)
	f.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "which of the two gets there first is not known yet")
	f.sync("A", "C")
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members())
}

func TestRemovedStandbyIsReplacedFirst(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	require.NoError(t, f.m.CheckRemove("B", f.now))
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.carryOut()
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members(), "its copy counts until the spare's does")
	f.sync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	f.sync("A", "C", "uD")
	f.passes(time.Second)
	require.Contains(t, f.reg.Nodes, "B", "it is still there")
	require.Equal(t, []string{"E"}, f.m.Spares(0, f.now), "and no spare")
	f.crashes("B")
	f.passes(100 * ms)
	require.NotContains(t, f.reg.Nodes, "B")
	for _, n := range f.m.Nodes() {
		require.NotEqual(t, "B", n.Entry.Name)
	}
}

// A missing member must not take the place that the spare for a removed node needs.
func TestRemovedStandbyLeavesBesideAMissingOne(t *testing.T) {
	f := threeAndSpares(t, "A", "B")
	f.crashes("C")
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	f.sync("A", "B", "uD")
	f.passes(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "uD", "uE"}, f.members(), "it makes room for the second")
	f.sync("A", "B", "uD", "uE")
	f.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "uD", "uE"}, f.members())
}

func TestRemovedStandbyLeavesAtOnceWithoutSpares(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.carryOut()
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members())
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)
	f.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members(), "it does not come back")
}

// A node became primary while it was being removed. It must hand over as soon as
// another replica can take over.
func TestRemovedNodeThatBecamePrimaryHandsOver(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.keep = true
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.crashes("A")
	f.keep = false
	f.passes(100 * ms)
	f.passes(600 * ms) // the first proposal had no outcome
	require.Equal(t, of("B", 1), f.reg.Maps[0].Primary)
	f.serves("B")
	f.passes(100 * ms)
	require.NotContains(t, f.members(), protocol.UUID("B"))
	f.sync("B", "C")
	f.passes(100 * ms)
	require.Equal(t, protocol.UUID("C"), f.quiesces[0].To)
}

// A removed node is refused if it returns with its old directory. With a new one it
// joins like any other node.
func TestRemovedNodeComesBack(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.carryOut()
	f.sync("A", "C")
	f.crashes("B")
	f.passes(100 * ms)
	require.NotContains(t, f.reg.Nodes, "B")
	f.returns("B", of("B", 2))
	err := f.m.Heard(*f.nodes["B"], f.now)
	require.Error(t, err)
	require.Equal(t, problem.Forbidden, problem.CodeOf(err))
	require.ErrorContains(t, err, "start it with an empty one")
	f.passes(time.Second)
	require.NotContains(t, f.reg.Nodes, "B")
	f.returns("B", of("B2", 1))
	f.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "B2"}, f.members())
}

func TestMayRemove(t *testing.T) {
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.m.CheckRemove("B", f.now))
	require.NoError(t, f.m.CheckRemove("C", f.now), "it is not in sync")
	require.NoError(t, f.m.CheckRemove("X", f.now), "the registry refuses it")
	f.crashes("A")
	f.passes(30 * ms)
	err := f.m.CheckRemove("B", f.now)
	require.Error(t, err)
	require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
	require.ErrorContains(t, err, "B is the only healthy in-sync replica of map default")
}

func TestRemove_KeepsLastStandby(t *testing.T) {
	requireRejected := func(f *fixture, name string) {
		t.Helper()
		require.Equal(t, problem.WouldLoseData, problem.CodeOf(f.m.CheckStandbys(name, f.now)))
	}
	f := at(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	requireRejected(f, "B")
	require.NoError(t, f.m.CheckStandbys("C", f.now), "not in sync")
	f.sync("A")
	require.NoError(t, f.m.CheckStandbys("B", f.now), "the map has no standby to lose")

	f = at(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.m.CheckStandbys("B", f.now))
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "C"}}))
	requireRejected(f, "B") // C is still in sync, but about to leave.
	require.NoError(t, f.m.CheckStandbys("C", f.now), "a removal can be repeated")

	f = threeAndSpares(t, "A", "B")
	f.wants(2)
	f.crashes("E")
	f.passes(time.Second)
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "C"}}))
	require.NoError(t, f.m.CheckStandbys("B", f.now), "the spare D replaces it first")
	require.NoError(t, f.applies(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	requireRejected(f, "D")
	f.passes(time.Second)
	requireRejected(f, "D") // It is catching up now.
}

func TestSpareIsAskedForOnce(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	for _, name := range []string{"D", "E", "B"} {
		f.crashes(name)
		f.passes(100 * ms)
	}
	asked := func() (of []string) {
		for _, e := range f.reg.History {
			if e.Kind == registry.KindNoSpare {
				of = append(of, e.Node)
			}
		}
		return of
	}
	f.passes(replaceAfter - 500*ms)
	require.Empty(t, asked())
	f.passes(3 * replaceAfter)
	require.Equal(t, []string{"B"}, asked())
	require.Contains(t, f.reg.History[len(f.reg.History)-1].Detail, "start another node")
	delete(f.rejecting, "B")
	f.passes(time.Second)
	f.crashes("B")
	f.passes(replaceAfter + time.Second)
	require.Equal(t, []string{"B", "B"}, asked(), "it was back meanwhile")

	f = threeAndSpares(t, "A", "B", "C")
	f.crashes("B")
	f.passes(2 * replaceAfter)
	require.Empty(t, asked(), "one steps in")
}

// A monitor that is suspended now and then must still count how long a node is missing,
// without the time in which it could hear no node.
func TestStallsDoNotBeginTheWaitForAMemberAnew(t *testing.T) {
	f := threeAndSpares(t, "A", "C")
	f.crashes("B")
	f.passes(100 * ms)
	const stall, each = 300 * ms, 3 * time.Second
	for range replaceAfter/each - 1 {
		f.passes(each)
		f.now = f.now.Add(stall).Truncate(100 * ms)
	}
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
	f.passes(each + 500*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
}

func unborn(t *testing.T, names ...string) *fixture {
	t.Helper()
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	f := newFixture(t, c.Reg)
	f.passes(time.Second)
	for _, n := range names {
		f.joins(n)
	}
	return f
}

func (f *fixture) joins(n string) {
	f.nodes[n] = &protocol.NodeReport{Name: n, UUID: protocol.UUID("u" + n), Incarnation: incarnation(1), Address: n + ":1", Priority: 50}
}

func TestBirthAtOnceWhenAllWantedCopiesAreThere(t *testing.T) {
	f := unborn(t, "b", "a", "c")
	f.passes(110 * ms)
	require.Equal(t, []protocol.UUID{"ua", "ub"}, f.reg.Maps[0].Members)
	require.Equal(t, of("ua", 1), f.reg.Maps[0].Primary)
	require.Equal(t, []protocol.UUID{"ua"}, f.reg.Maps[0].InSync)
}

func TestBirthWithTheLowestNameOfTheFirstSecond(t *testing.T) {
	f := unborn(t, "b")
	f.rejectsBecause("no primary yet")
	f.passes(time.Second)
	require.Zero(t, f.reg.Maps[0].Version)
	f.passes(110 * ms)
	require.Equal(t, of("ub", 1), f.reg.Maps[0].Primary)
	f.joins("a")
	f.passes(200 * ms)
	require.Equal(t, []protocol.UUID{"ub", "ua"}, f.reg.Maps[0].Members, "members-wanted")
	require.Equal(t, of("ub", 1), f.reg.Maps[0].Primary)
}

// The monitor restarts after the first node was registered, before the map has members.
// The wait for more nodes then begins again.
func TestBirthWaitBeginsAnewWithTheMonitor(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	c.MustApply(registrytest.Register("B", 1))
	f := newFixture(t, c.Reg)
	f.nodes["B"].Maps = nil
	f.passes(900 * ms)
	require.Empty(t, f.proposed)
	f.passes(300 * ms)
	require.Equal(t, of("B", 1), f.reg.Maps[0].Primary)
}

func TestFirstPrimaryIsNotACorruptOne(t *testing.T) {
	f := unborn(t, "a", "b")
	f.damages("a")
	f.passes(110 * ms)
	require.Equal(t, of("ub", 1), f.reg.Maps[0].Primary)
}

// Three monitors that were started without -peers have three registries. Each would
// form a cluster of the same nodes.
func TestANodeOfMoreMonitorsThanThereAreIsNotTakenIn(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Found: &registry.Found{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	f := newFixture(t, c.Reg)
	f.nodes["A"] = &protocol.NodeReport{Name: "A", UUID: "A", Incarnation: incarnation(1), Address: "A:1", StrayMonitors: 2}
	f.passes(3 * time.Second)
	require.Empty(t, f.proposed)
	err := f.m.Heard(*f.nodes["A"], f.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	heard := f.m.Evidence(f.now)
	require.Len(t, heard, 1)
	require.Contains(t, heard[0].Rejection, "start all monitors with the same --peers")
	f.nodes["A"].StrayMonitors = 0
	f.passes(3 * time.Second)
	require.Equal(t, protocol.UUID("A"), f.reg.Maps[0].Primary.UUID)
	require.Empty(t, f.m.Evidence(f.now)[0].Rejection)

	// A registry in use accepts such a node: it cannot form a second cluster.
	f.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B", Incarnation: incarnation(1), Address: "B:1", StrayMonitors: 1}
	f.passes(time.Second)
	require.Contains(t, f.reg.Nodes, "B")
}
