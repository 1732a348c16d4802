package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/testsize"
)

// replicationFactorCommand returns a command that sets the replication factor to n.
func replicationFactorCommand(reg registry.Registry, n int) registry.Command {
	s := reg.Settings
	s.ReplicationFactor = n
	return registry.Command{SetSettings: &registry.SetSettings{Settings: s}}
}

func (f *fixture) setReplicationFactor(n int) {
	f.t.Helper()
	require.NoError(f.t, f.apply(replicationFactorCommand(f.reg, n)))
	f.runEffects()
}

// threeAndSpares returns a cluster with the members A, B and C, the given in-sync set, and the spares D and E.
func threeAndSpares(t *testing.T, inSync ...protocol.UUID) *fixture {
	t.Helper()
	f := newReadyFixture(t, registrytest.Bootstrapped(t, inSync...).Reg)
	f.addNode("D")
	f.addNode("E")
	f.advance(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
	require.Equal(t, []string{"D", "E"}, f.m.Spares(0, f.now))
	f.resetEffects()
	return f
}

func (f *fixture) members() []protocol.UUID { return f.reg.Maps[0].Members }

// setInSync changes the in-sync set on behalf of the primary.
func (f *fixture) setInSync(inSync ...protocol.UUID) {
	f.t.Helper()
	r := f.reg.Maps[0]
	require.NoError(f.t, f.apply(registrytest.Change(r.Version, r.Epoch, r.Primary, inSync...)))
	f.runEffects()
}

const replaceAfter = 30 * time.Second

func TestMembers_SpareReplacesMissingNode(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.crash("B")
	f.advance(100 * ms)
	f.setInSync("A", "C")
	f.advance(replaceAfter - 300*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "B stays until replace-after")
	f.advance(400 * ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	last := f.reg.History[len(f.reg.History)-1]
	require.Equal(t, registry.KindReplaced, last.Kind)
	require.Equal(t, "members: A, C, D (B has been unresponsive for 30s: D takes its place)", eventlog.Describe(last).Message)
	f.advance(2 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members(), "only one spare replaces the same member")
	delete(f.refusing, "B")
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	require.Equal(t, []string{"B", "E"}, f.m.Spares(0, f.now), "it is a spare now")
}

func TestMembers_KeepMissingNode(t *testing.T) {
	testsize.FullOnly(t)
	for name, arrange := range map[string]func(f *fixture){
		"it returns in time":         func(f *fixture) { f.advance(replaceAfter - time.Second); delete(f.refusing, "B") },
		"there is no spare":          func(f *fixture) { f.crash("D"); f.crash("E") },
		"no spare is healthy":        func(f *fixture) { f.nodes["D"].Disk.Full = true; f.corrupt("E") },
		"every spare is stopping":    func(f *fixture) { f.nodes["D"].Stopping, f.nodes["E"].Stopping = true, true },
		"it is in maintenance":       func(f *fixture) { require.NoError(f.t, f.apply(registrytest.Maintenance("B", true))) },
		"the primary does not serve": func(f *fixture) { f.nodes["A"].Maps[0].Serving = false },
		"replacement is disabled": func(f *fixture) {
			s := f.reg.Settings
			s.ReplaceAfter = 0
			require.NoError(f.t, f.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := threeAndSpares(t, "A", "C")
			f.crash("B")
			f.advance(100 * ms)
			arrange(f)
			f.advance(3 * replaceAfter)
			require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
		})
	}
}

func TestMembers_SpareWithPriorityZeroComesLast(t *testing.T) {
	f := threeAndSpares(t, "A", "C")
	f.nodes["D"].Priority = 0
	f.advance(200 * ms)
	f.crash("B")
	f.advance(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uE"}, f.members())
	f.crash("C")
	f.advance(replaceAfter + 200*ms)
	require.Contains(t, f.members(), protocol.UUID("uD"), "D is used if there is no other spare")
}

// A missing primary is replaced as a member only after the failover.
func TestMembers_ReplaceMissingPrimaryAfterFailover(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.crash("A")
	f.advance(100 * ms)
	f.requirePromoted("B", "primary-down")
	f.reportServing("B")
	f.setInSync("B", "C")
	f.advance(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"B", "C", "uD"}, f.members())

	f = threeAndSpares(t, "A")
	f.crash("A")
	f.advance(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "no replica can take over: the member stays")
}

// The monitor has lost contact with a member that the primary still keeps in sync. The member must stay until the spare
// is in sync.
func TestMembers_KeepMissingInSyncNodeUntilSpareSyncs(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.unresponsive["B"] = true
	f.advance(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	require.Empty(t, f.reg.Maps[0].Leaving)
	f.advance(3 * replaceAfter)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members(), "one spare per missing member")
	f.setInSync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)
}

// If the member returns before the spare is in sync, the spare is dropped.
func TestMembers_KeepReturningNode(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.unresponsive["B"] = true
	f.advance(replaceAfter + time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	delete(f.unresponsive, "B")
	f.advance(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
}

func TestMembers_SurplusLeaves(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	f.nodes["B"].Priority = 10
	f.advance(200 * ms)
	f.setReplicationFactor(2)
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members(), "the lowest priority first")
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)

	f = threeAndSpares(t, "A", "B", "C")
	f.nodes["A"].Priority = 1
	f.advance(200 * ms)
	f.setReplicationFactor(1)
	require.Equal(t, []protocol.UUID{"A"}, f.members(), "but never the primary")

	f = threeAndSpares(t, "A")
	f.setReplicationFactor(2)
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members(), "either may still catch up first")
	f.setInSync("A", "C")
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members())
}

func TestRemove_ReplacesStandbyFirst(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	require.NoError(t, f.m.CheckRemove("B", f.now))
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.runEffects()
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members(), "B stays until the spare is in sync")
	f.setInSync("A", "B", "C", "uD")
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
	f.setInSync("A", "C", "uD")
	f.advance(time.Second)
	require.Contains(t, f.reg.Nodes, "B", "it is still there")
	require.Equal(t, []string{"E"}, f.m.Spares(0, f.now), "B is not a spare")
	f.crash("B")
	f.advance(100 * ms)
	require.NotContains(t, f.reg.Nodes, "B")
	for _, n := range f.m.Nodes() {
		require.NotEqual(t, "B", n.Entry.Name)
	}
}

// A missing member must not occupy the slot needed by a removed node's spare.
func TestRemove_ProceedsAlongsideMissingMember(t *testing.T) {
	f := threeAndSpares(t, "A", "B")
	f.crash("C")
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.advance(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "B", "C", "uD"}, f.members())
	f.setInSync("A", "B", "uD")
	f.advance(replaceAfter + 200*ms)
	require.Equal(t, []protocol.UUID{"A", "B", "uD", "uE"}, f.members(), "C frees its slot for the second spare")
	f.setInSync("A", "B", "uD", "uE")
	f.advance(200 * ms)
	require.Equal(t, []protocol.UUID{"A", "uD", "uE"}, f.members())
}

func TestRemove_IsImmediateWithoutSpares(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.runEffects()
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members())
	require.Equal(t, []protocol.UUID{"B"}, f.reg.Maps[0].Leaving)
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C"}, f.members(), "it does not come back")
}

// A node that was promoted during its removal must hand over as soon as another replica can take over.
func TestRemove_PromotedNodeHandsOver(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.holdProposals = true
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.crash("A")
	f.holdProposals = false
	f.advance(100 * ms)
	f.advance(600 * ms) // the first proposal was lost
	require.Equal(t, replicaID("B", 1), f.reg.Maps[0].Primary)
	f.reportServing("B")
	f.advance(100 * ms)
	require.NotContains(t, f.members(), protocol.UUID("B"))
	f.setInSync("B", "C")
	f.advance(100 * ms)
	require.Equal(t, protocol.UUID("C"), f.quiesces[0].To)
}

// A removed node is rejected if it returns with its old directory. With a new directory it joins like any other node.
func TestRemove_NodeRejoinsOnlyWithNewDirectory(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	f.runEffects()
	f.setInSync("A", "C")
	f.crash("B")
	f.advance(100 * ms)
	require.NotContains(t, f.reg.Nodes, "B")
	f.restartAs("B", replicaID("B", 2))
	err := f.m.HandleHeartbeat(*f.nodes["B"], f.now)
	require.Error(t, err)
	require.Equal(t, problem.Forbidden, problem.CodeOf(err))
	require.ErrorContains(t, err, "start it with an empty one")
	f.advance(time.Second)
	require.NotContains(t, f.reg.Nodes, "B")
	f.restartAs("B", replicaID("B2", 1))
	f.advance(time.Second)
	require.Equal(t, []protocol.UUID{"A", "C", "B2"}, f.members())
}

func TestRemove_KeepsLastHealthyReplica(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	require.NoError(t, f.m.CheckRemove("B", f.now))
	require.NoError(t, f.m.CheckRemove("C", f.now), "it is not in sync")
	require.NoError(t, f.m.CheckRemove("X", f.now), "the registry rejects it")
	f.crash("A")
	f.advance(30 * ms)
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
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	requireRejected(f, "B")
	require.NoError(t, f.m.CheckStandbys("C", f.now), "not in sync")
	f.setInSync("A")
	require.NoError(t, f.m.CheckStandbys("B", f.now), "the map has no standby to lose")

	f = newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.m.CheckStandbys("B", f.now))
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "C"}}))
	requireRejected(f, "B") // C is still in sync, but about to leave.
	require.NoError(t, f.m.CheckStandbys("C", f.now), "a removal can be repeated")

	f = threeAndSpares(t, "A", "B")
	f.setReplicationFactor(2)
	f.crash("E")
	f.advance(time.Second)
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "C"}}))
	require.NoError(t, f.m.CheckStandbys("B", f.now), "the spare D replaces it first")
	require.NoError(t, f.apply(registry.Command{Remove: &registry.Remove{Node: "B"}}))
	requireRejected(f, "D")
	f.advance(time.Second)
	requireRejected(f, "D") // It is catching up now.
}

func TestMembers_RequestSpareOnce(t *testing.T) {
	f := threeAndSpares(t, "A", "B", "C")
	for _, name := range []string{"D", "E", "B"} {
		f.crash(name)
		f.advance(100 * ms)
	}
	spareRequests := func() (names []string) {
		for _, e := range f.reg.History {
			if e.Kind == registry.KindNoSpare {
				names = append(names, e.Node)
			}
		}
		return names
	}
	f.advance(replaceAfter - 500*ms)
	require.Empty(t, spareRequests())
	f.advance(3 * replaceAfter)
	require.Equal(t, []string{"B"}, spareRequests())
	require.Contains(t, eventlog.Describe(f.reg.History[len(f.reg.History)-1]).Message, "start it, or add another node")
	delete(f.refusing, "B")
	f.advance(time.Second)
	f.crash("B")
	f.advance(replaceAfter + time.Second)
	require.Equal(t, []string{"B", "B"}, spareRequests(), "B recovered in between")

	f = threeAndSpares(t, "A", "B", "C")
	f.crash("B")
	f.advance(2 * replaceAfter)
	require.Empty(t, spareRequests(), "a spare is available")
}

// A monitor that is suspended repeatedly must keep accumulating a member's downtime, excluding the suspensions.
func TestMembers_ReplaceTimerSurvivesSuspensions(t *testing.T) {
	f := threeAndSpares(t, "A", "C")
	f.crash("B")
	f.advance(100 * ms)
	const stall, interval = 300 * ms, 3 * time.Second
	for range replaceAfter/interval - 1 {
		f.advance(interval)
		f.now = f.now.Add(stall).Truncate(100 * ms)
	}
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, f.members())
	f.advance(interval + 500*ms)
	require.Equal(t, []protocol.UUID{"A", "C", "uD"}, f.members())
}

func newEmptyCluster(t *testing.T, names ...string) *fixture {
	t.Helper()
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	f := newFixture(t, c.Reg)
	f.advance(time.Second)
	for _, n := range names {
		f.addNode(n)
	}
	return f
}

func (f *fixture) addNode(n string) {
	f.nodes[n] = &protocol.NodeReport{Name: n, UUID: protocol.UUID("u" + n), Incarnation: incarnation(1), Address: n + ":1", Priority: 50}
}

func TestBootstrap_StartsImmediatelyWithEnoughNodes(t *testing.T) {
	f := newEmptyCluster(t, "b", "a", "c")
	f.advance(110 * ms)
	require.Equal(t, []protocol.UUID{"ua", "ub"}, f.reg.Maps[0].Members)
	require.Equal(t, replicaID("ua", 1), f.reg.Maps[0].Primary)
	require.Equal(t, []protocol.UUID{"ua"}, f.reg.Maps[0].InSync)
}

func TestBootstrap_ProceedsAloneAfterOneSecond(t *testing.T) {
	f := newEmptyCluster(t, "b")
	f.requireBlocked("no primary yet")
	f.advance(time.Second)
	require.Zero(t, f.reg.Maps[0].Version)
	f.advance(110 * ms)
	require.Equal(t, replicaID("ub", 1), f.reg.Maps[0].Primary)
	f.addNode("a")
	f.advance(200 * ms)
	require.Equal(t, []protocol.UUID{"ub", "ua"}, f.reg.Maps[0].Members, "under-replicated")
	require.Equal(t, replicaID("ub", 1), f.reg.Maps[0].Primary)
}

// The monitor restarts after the first node has registered but before the map has members, which restarts the wait for
// more nodes.
func TestBootstrap_WaitRestartsWithMonitor(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	c.MustApply(registrytest.Register("B", 1))
	f := newFixture(t, c.Reg)
	f.nodes["B"].Maps = nil
	f.advance(900 * ms)
	require.Empty(t, f.proposed)
	f.advance(300 * ms)
	require.Equal(t, replicaID("B", 1), f.reg.Maps[0].Primary)
}

func TestBootstrap_SkipsCorruptNode(t *testing.T) {
	f := newEmptyCluster(t, "a", "b")
	f.corrupt("a")
	f.advance(110 * ms)
	require.Equal(t, replicaID("ub", 1), f.reg.Maps[0].Primary)
}

// Three monitors started without --peers have three separate registries, each of which would bootstrap a cluster from
// the same nodes.
func TestBootstrap_RejectsNodeWithStrayMonitors(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	f := newFixture(t, c.Reg)
	f.nodes["A"] = &protocol.NodeReport{Name: "A", UUID: "A", Incarnation: incarnation(1), Address: "A:1", StrayMonitors: 2}
	f.advance(3 * time.Second)
	require.Empty(t, f.proposed)
	err := f.m.HandleHeartbeat(*f.nodes["A"], f.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	evidence := f.m.Evidence(f.now)
	require.Len(t, evidence, 1)
	require.Contains(t, evidence[0].Rejection.Error(), "start all monitors with the same --peers")
	f.nodes["A"].StrayMonitors = 0
	f.advance(3 * time.Second)
	require.Equal(t, protocol.UUID("A"), f.reg.Maps[0].Primary.UUID)
	require.Empty(t, f.m.Evidence(f.now)[0].Rejection)

	// A registry in use accepts such a node, because it cannot bootstrap a second cluster.
	f.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B", Incarnation: incarnation(1), Address: "B:1", StrayMonitors: 1}
	f.advance(time.Second)
	require.Contains(t, f.reg.Nodes, "B")
}
