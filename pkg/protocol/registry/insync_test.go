package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func leave(node string, n uint64) registry.Command {
	return registry.Command{Leave: &registry.Leave{Node: node, UUID: protocol.UUID(node), Incarnation: incarnation(n)}}
}

func forcedFailover(v protocol.Version, p protocol.ReplicaIncarnation) registry.Command {
	return registry.Command{
		ForcedFailover: &registry.ForcedFailover{
			Version: v, Primary: p, Reason: "the room burnt", By: "ann", ExpectedLoss: "5 records", LastContact: testTime,
		},
	}
}

func TestMaintenance_KeepsReplicaOutOfSync(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.RequireRejected(problem.NotFound, registrytest.Maintenance("nobody", true))
	v := c.Version()
	c.MustApply(registrytest.Maintenance("B", true))
	require.True(t, c.Reg.Nodes["B"].Maintenance)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().InMaintenance)
	require.Equal(t, v+1, c.Version())
	c.MustApply(registrytest.Maintenance("B", true))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving, "once")
	require.Equal(t, v+1, c.Version(), "nothing has changed")
	c.MustApply(registrytest.Members(c.Version(), "A", "B"))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving, "a membership change keeps the mark")
	c.MustApply(registrytest.Register("B", 2))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving, "a restart does not end maintenance")
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().InMaintenance)
	c.RequireRejected(problem.BadRequest, registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B"))
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	c.MustApply(registrytest.Maintenance("B", false))
	require.Empty(t, c.Config().InMaintenance)
	require.Empty(t, c.Config().Leaving)
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B"))
}

func TestMaintenance_CanEndBeforeRemoval(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Maintenance("B", true))
	c.MustApply(registrytest.Maintenance("B", false))
	require.Empty(t, c.Config().Leaving)
	require.Equal(t, []protocol.UUID{"A", "B"}, c.Config().InSync)
}

func TestMaintenance_RejectsRemovedNode(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registry.Command{Remove: &registry.Remove{Node: "C"}})
	for _, on := range []bool{true, false} {
		require.Contains(t, c.RequireRejected(problem.StaleVersion, registrytest.Maintenance("C", on)), "C was removed from the cluster")
	}
}

func TestMaintenance_EndsWithRemoval(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Maintenance("C", true))
	c.MustApply(registry.Command{Remove: &registry.Remove{Node: "C"}})
	c.MustApply(registrytest.RegisterAs("C", "C2", 1))
	require.False(t, c.Reg.Nodes["C"].Maintenance, "it joined as a new node")
	require.Empty(t, c.Config().InMaintenance)
}

// A node returns with an empty directory during maintenance, which then applies to the new directory. The old one is
// still in the in-sync set but no longer belongs to a node.
func TestMaintenance_FollowsNewDirectory(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Maintenance("B", true))
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	require.Equal(t, []protocol.UUID{"B2"}, c.Config().InMaintenance)
	require.Equal(t, []protocol.UUID{"A", "B2", "C"}, c.Config().Members)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	c.RequireRejected(problem.BadRequest, registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B2"))
}

func TestMaintenance_TracksMemberChanges(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Members(c.Version(), "A", "B"))
	v := c.Version()
	c.MustApply(registrytest.Maintenance("C", true))
	require.Equal(t, v, c.Version(), "C has nothing to do with the map")
	c.MustApply(registrytest.Members(c.Version(), "A", "C"))
	require.Equal(t, []protocol.UUID{"C"}, c.Config().InMaintenance)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	c.MustApply(registrytest.Maintenance("B", true))
	require.Equal(t, []protocol.UUID{"C", "B"}, c.Config().InMaintenance, "in sync but not a member")
	c.MustApply(registrytest.Maintenance("B", false))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving, "B is still leaving")
	c.MustApply(registrytest.Maintenance("B", true))
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"C"}, c.Config().InMaintenance, "B has left")
}

func TestLeave_MarksOnlyInSyncStandby(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.RequireRejected(problem.StaleVersion, leave("nobody", 1))
	c.RequireRejected(problem.StaleVersion, leave("B", 2))
	v := c.Version()
	c.MustApply(leave("A", 1))
	c.MustApply(leave("C", 1))
	require.Equal(t, v, c.Version(), "the primary cannot leave this way, and C is not in sync")
	c.MustApply(leave("B", 1))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	require.Equal(t, v+1, c.Version())
	require.EqualValues(t, "leaving", c.LastEvent().Kind)
	c.MustApply(leave("B", 1))
	require.Equal(t, v+1, c.Version(), "leaving is idempotent")
	c.MustApply(registrytest.Register("B", 2))
	require.Empty(t, c.Config().Leaving)
	c.RequireRejected(problem.StaleVersion, leave("B", 1))
}

func TestSetMembers_MarksFormerMemberLeaving(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.RequireRejected(problem.BadRequest, registrytest.Members(c.Version()))
	c.RequireRejected(problem.BadRequest, registrytest.Members(c.Version(), "A", "nobody"))
	c.RequireRejected(problem.BadRequest, registrytest.Members(c.Version(), "A", "A"))
	c.MustApply(registrytest.Members(c.Version(), "A", "C"))
	require.Equal(t, []protocol.UUID{"A", "C"}, c.Config().Members)
	require.Equal(t, []protocol.UUID{"A", "B"}, c.Config().InSync, "only the primary removes")
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	c.MustApply(registrytest.Members(c.Version(), "A", "B", "C"))
	require.Empty(t, c.Config().Leaving, "back before it left")
}

func TestLeave_ClearedByRemovalOrRestart(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B", "C")
	c.MustApply(leave("B", 1))
	c.MustApply(leave("C", 1))
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "C"))
	require.Equal(t, []protocol.UUID{"C"}, c.Config().Leaving)
	v := c.Version()
	c.MustApply(registrytest.Register("C", 2))
	require.Empty(t, c.Config().Leaving)
	require.Greater(t, c.Version(), v)
}

func TestLeave_FormerMemberStaysLeavingAfterRestart(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Members(c.Version(), "A", "C"))
	c.MustApply(registrytest.Register("B", 2))
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
}

func TestChangeInSync_ClearsDownMark(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B", "C")
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A", "C"))
	require.Equal(t, []protocol.UUID{"A", "C"}, c.Config().Down)
	c.MustApply(registrytest.Change(c.Version(), 2, replicaID("B", 1), "B", "C"))
	require.Equal(t, []protocol.UUID{"C"}, c.Config().Down)
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1)))
	require.Empty(t, c.Config().Down, "each promotion replaces the marks")
}

func TestChangeInSync_AddsOnlyRegisteredIncarnation(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	c.MustApply(registerAt("B", 2, "elsewhere:1"))
	add := registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B")
	add.ChangeInSync.Added = []protocol.ReplicaIncarnation{replicaID("B", 1)}
	c.RequireRejected(problem.StaleVersion, add)
	add.ChangeInSync.Added = []protocol.ReplicaIncarnation{replicaID("B", 2)}
	c.MustApply(add)
	require.Equal(t, map[protocol.UUID]string{"A": "A:1", "B": "elsewhere:1"}, c.Config().Addresses)
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	require.Equal(t, map[protocol.UUID]string{"A": "A:1"}, c.Config().Addresses)
}

func TestApply_RejectsChangeOfDroppedMap(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	change := registrytest.Change(c.Version(), 1, replicaID("A", 1), "A")
	change.ChangeInSync.Map = 7
	c.RequireRejected(problem.NoSuchMap, change)
}
