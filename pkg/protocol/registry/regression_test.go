package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// Each test in this file guards against a bug that lost a write, forked the history, or blocked the cluster.

// A adds B, removes it again, and acknowledges a write alone. A delayed duplicate of the addition must not bring B back
// without that write.
func TestChangeInSync_RejectsDelayedAddition(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	add := registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B")
	c.MustApply(add)
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	c.RequireRejected(problem.StaleVersion, add)
	require.Equal(t, []protocol.UUID{"A"}, c.Config().InSync)
}

// The monitor decides to promote B while A removes B and continues alone.
func TestPromote_RejectsStaleVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	promotion := registrytest.Promote(c.Version(), replicaID("B", 1))
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	c.RequireRejected(problem.StaleVersion, promotion)
	require.Equal(t, protocol.Epoch(1), c.Config().Epoch)
}

func TestApply_RequiresCurrentVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for name, cmd := range map[string]func(protocol.Version) registry.Command{
		"promote": func(v protocol.Version) registry.Command { return registrytest.Promote(v, replicaID("B", 1)) },
		"change":  func(v protocol.Version) registry.Command { return registrytest.Change(v, 1, replicaID("A", 1), "A") },
		"members": func(v protocol.Version) registry.Command { return registrytest.Members(v, "A", "B") },
	} {
		t.Run(name, func(t *testing.T) {
			c := &registrytest.Cluster{T: t, Reg: c.Reg}
			c.RequireRejected(problem.StaleVersion, cmd(c.Version()-1))
			c.RequireRejected(problem.StaleVersion, cmd(c.Version()+1))
			c.RequireRejected(problem.StaleVersion, cmd(0))
			v := c.Version()
			c.MustApply(cmd(v))
			require.Equal(t, v+1, c.Version())
		})
	}
}

// To abandon a pending addition, the primary must get another request on the same version accepted. An unchanged set
// suffices, because it also bumps the version.
func TestChangeInSync_UnchangedSetFencesPendingRequests(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	add := registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B")
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A"))
	c.RequireRejected(problem.StaleVersion, add)
	c.MustApply(registrytest.Members(c.Version(), c.Config().Members...))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("A", 1)))
	c.RequireRejected(problem.StaleVersion, registrytest.Change(c.Version()-1, 2, replicaID("A", 1), "A", "B"))
}

// Of two additions requested on the same version, only one may be accepted.
func TestChangeInSync_CommitsOneAdditionPerVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	v := c.Version()
	c.MustApply(registrytest.Change(v, 1, replicaID("A", 1), "A", "B"))
	c.RequireRejected(problem.StaleVersion, registrytest.Change(v, 1, replicaID("A", 1), "A", "C"))
	require.Equal(t, []protocol.UUID{"A", "B"}, c.Config().InSync)
}

// B is in sync, loses its disk and returns empty under its name.
func TestRegister_EmptyDirectoryIsNotInSync(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	v := c.Version()
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	require.Equal(t, []protocol.UUID{"A", "B"}, c.Config().InSync, "the old directory stays until the primary removes it")
	require.Equal(t, []protocol.UUID{"A", "B2", "C"}, c.Config().Members, "the new one takes its place as a member")
	require.Equal(t, v+1, c.Version())
	require.EqualValues(t, "replaced", c.LastEvent().Kind)
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("B2", 1)))
	c.RequireRejected(problem.DuplicateNode, registrytest.Promote(c.Version(), replicaID("B", 1)))

	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B2"))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B2", 1)))
}

// A restarted primary is no longer the primary of its epoch.
func TestEpoch_BelongsToOneIncarnation(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Register("A", 2))
	require.Equal(t, replicaID("A", 1), c.Config().Primary)
	c.RequireRejected(problem.NotPrimary, registrytest.Change(c.Version(), 1, replicaID("A", 2), "A"))
	c.RequireRejected(problem.DuplicateNode, registrytest.Promote(c.Version(), replicaID("A", 1)))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("A", 2)))
	require.Equal(t, protocol.Epoch(2), c.Config().Epoch)
	require.Equal(t, replicaID("A", 2), c.Config().Primary)
	c.RequireRejected(problem.NotPrimary, registrytest.Change(c.Version(), 2, replicaID("A", 1), "A"))
}

func TestChangeInSync_RequiresCurrentPrimary(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for name, cmd := range map[string]registry.Command{
		"a standby":           registrytest.Change(c.Version(), 1, replicaID("B", 1), "A", "B"),
		"earlier epoch":       registrytest.Change(c.Version(), 0, replicaID("A", 1), "A"),
		"later epoch":         registrytest.Change(c.Version(), 2, replicaID("A", 1), "A"),
		"another incarnation": registrytest.Change(c.Version(), 1, replicaID("A", 2), "A"),
		"no replica":          registrytest.Change(c.Version(), 1, protocol.ReplicaIncarnation{}, "A"),
	} {
		t.Run(name, func(t *testing.T) {
			(&registrytest.Cluster{T: t, Reg: c.Reg}).RequireRejected(problem.NotPrimary, cmd)
		})
	}
	for name, cmd := range map[string]registry.Command{
		"without itself":           registrytest.Change(c.Version(), 1, replicaID("A", 1), "B"),
		"with no replica":          registrytest.Change(c.Version(), 1, replicaID("A", 1)),
		"with an unknown replica":  registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "X"),
		"with a duplicate replica": registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B", "B"),
	} {
		t.Run(name, func(t *testing.T) {
			(&registrytest.Cluster{T: t, Reg: c.Reg}).RequireRejected(problem.BadRequest, cmd)
		})
	}
}

func TestChangeInSync_RejectedBeforeBootstrap(t *testing.T) {
	c := registrytest.Initialized(t)
	c.RequireRejected(problem.BadRequest, registrytest.Change(c.Version(), 0, protocol.ReplicaIncarnation{}))
	c.RequireRejected(problem.BadRequest, registrytest.Change(c.Version(), 0, protocol.ReplicaIncarnation{}, ""))
	c.RequireRejected(problem.NotPrimary, registrytest.Change(c.Version(), 0, replicaID("A", 1), "A"))
}

func TestChangeInSync_RejectsFormerMember(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Members(c.Version(), "A", "C"))
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "B", "C")) // still leaving; it may stay for now
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "C"))
	c.RequireRejected(problem.BadRequest, registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "C", "B"))
}

// If the new primary fails before serving, the old one must still be a candidate, so it stays in the set until the new
// primary removes it.
func TestPromote_KeepsInSyncSet(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B", "C")
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, c.Config().InSync)
	require.Equal(t, []protocol.UUID{"A"}, c.Config().Down)
	require.Equal(t, replicaID("B", 1), c.Config().Primary)
	require.EqualValues(t, "promoted", c.LastEvent().Kind)
	c.MustApply(registrytest.Promote(c.Version(), replicaID("A", 1), "B"))
	require.Equal(t, protocol.Epoch(3), c.Config().Epoch)
}

// A new primary needs acknowledgements from the entire set before it serves, so it must be able to remove a dead
// standby first.
func TestChangeInSync_AllowsRemovalBeforeServing(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B", "C")
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
	c.MustApply(registrytest.Change(c.Version(), 2, replicaID("B", 1), "B", "C"))
	require.Equal(t, []protocol.UUID{"B", "C"}, c.Config().InSync)
	require.Empty(t, c.Config().Down)
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("A", 1)))
}

func TestPromote_RejectsOutOfSyncReplica(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("C", 1)))
	c.RequireRejected(problem.DuplicateNode, registrytest.Promote(c.Version(), replicaID("X", 1)))
	c.RequireRejected(problem.DuplicateNode, registrytest.Promote(c.Version(), replicaID("B", 2)))
	c.RequireRejected(problem.BadRequest, registrytest.Promote(c.Version(), replicaID("B", 1), "A", "B"))
}

func TestPromote_ReplicaInMaintenanceIsLastResort(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B", "C")
	c.MustApply(registrytest.Maintenance("B", true))
	c.RequireRejected(problem.StaleVersion, registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A", "C")) // the others are down
	c = registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Maintenance("A", true))
	c.MustApply(registrytest.Maintenance("B", true))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1)))
}

// A delayed registration from an earlier incarnation or a replaced directory must be rejected, or it would cause a
// needless failover.
func TestRegister_RejectsReplacedIncarnation(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Register("A", 3))
	c.RequireRejected(problem.DuplicateNode, registrytest.Register("A", 1))
	c.MustApply(registrytest.RegisterAs("A", "A2", 1))
	c.RequireRejected(problem.DuplicateNode, registrytest.Register("A", 3))
	c.RequireRejected(problem.DuplicateNode, registrytest.Register("A", 1))
	require.Equal(t, protocol.UUID("A2"), c.Reg.Nodes["A"].UUID)
}

// A registry that was lost or restored from a stale backup must reject unknown nodes that have a journal.
func TestRegister_RejectsUnknownJournal(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	lagging := registrytest.Register("C", 9)
	lagging.Register.Empty = false
	c.RequireRejected(problem.StaleRegistry, lagging)
	require.Empty(t, c.Reg.Nodes)

	c = registrytest.Bootstrapped(t, "A", "B")
	restart := registrytest.Register("B", 2)
	restart.Register.Empty = false
	c.MustApply(restart)
}

// After a power loss, all nodes return with new directories. The old directories remain the only candidates, and one
// that is put back is promoted with all of its data.
func TestPromote_AcceptsRestoredDirectory(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.RegisterAs("A", "A2", 1))
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	require.Equal(t, []protocol.UUID{"A", "B"}, c.Config().InSync)
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("A2", 1)))
	restart := registrytest.Register("B", 2)
	restart.Register.Empty = false
	c.MustApply(restart)
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 2)))
}

func TestPromote_BootstrapsAnyMember(t *testing.T) {
	c := registrytest.Initialized(t)
	c.MustApply(registrytest.RegisterAs("D", "D", 1))
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("D", 1))) // not a member
	c.RequireRejected(problem.DuplicateNode, registrytest.Promote(c.Version(), replicaID("X", 1))) // not registered
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1)))
	require.Equal(t, protocol.MapConfig{
		Name: protocol.DefaultMapName, Version: 2, Epoch: 1, Primary: replicaID("B", 1), InSync: []protocol.UUID{"B"},
		Addresses: map[protocol.UUID]string{"B": "B:1"}, Members: []protocol.UUID{"A", "B", "C"},
	}, c.Config())
	require.Equal(t, registry.EventKind("map-bootstrapped"), c.LastEvent().Kind)
	// Only the first promotion may choose any member. Later ones are restricted to the in-sync set.
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("A", 1)))
}
