package registry_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// rebuildCommand returns a rebuild command that is valid for a new registry.
func rebuildCommand() registry.Rebuild {
	return registry.Rebuild{
		ExpectedCluster: "c-1", Cluster: "c-0", Reason: "r", Evidence: "A",
		Nodes: []registry.NodeEntry{{Name: "A", UUID: "A", Incarnation: incarnation(1), Address: "A:1"}},
		Maps:  []registry.RebuildMap{{Name: protocol.DefaultMapName, Epoch: 4, Version: 13, Primary: replicaID("A", 1), Members: []protocol.UUID{"A"}}},
	}
}

func TestRebuild_ValidatesCommand(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	for name, test := range map[string]struct {
		change func(a *registry.Rebuild)
		code   problem.Code
	}{
		"decided on another registry": {func(a *registry.Rebuild) { a.ExpectedCluster = "c-9" }, problem.StaleVersion},
		"decided on another version":  {func(a *registry.Rebuild) { a.Maps[0].ExpectedVersion = 1 }, problem.StaleVersion},
		"no cluster":                  {func(a *registry.Rebuild) { a.Cluster = "" }, problem.BadRequest},
		"no maps":                     {func(a *registry.Rebuild) { a.Maps = nil }, problem.BadRequest},
		"primary not among the nodes": {func(a *registry.Rebuild) { a.Maps[0].Primary = replicaID("A", 2) }, problem.BadRequest},
		"primary not a member":        {func(a *registry.Rebuild) { a.Maps[0].Members = nil }, problem.BadRequest},
		"no name":                     {func(a *registry.Rebuild) { a.Maps[0].Name = "" }, problem.BadRequest},
		"duplicate name":              {func(a *registry.Rebuild) { b := a.Maps[0]; b.Map = 3; a.Maps = append(a.Maps, b) }, problem.BadRequest},
		"no reason":                   {func(a *registry.Rebuild) { a.Reason = " " }, problem.BadRequest},
		"epoch regresses":             {func(a *registry.Rebuild) { a.Maps[0].Epoch = 0 }, problem.BadRequest},
		"version regresses":           {func(a *registry.Rebuild) { a.Maps[0].Version = 0 }, problem.BadRequest},
	} {
		t.Run(name, func(t *testing.T) {
			a := rebuildCommand()
			test.change(&a)
			c.RequireRejected(test.code, registry.Command{Rebuild: &a})
		})
	}
	a := rebuildCommand()
	lastContact := testTime.Add(time.Hour)
	reg, err := c.Reg.Apply(registry.Command{At: lastContact, Rebuild: &a})
	require.NoError(t, err)
	c.Reg = reg
	require.Equal(t, protocol.Epoch(4), c.Reg.RebuildEpoch)
	require.Greater(t, c.LastEvent().ID, uint64(lastContact.UnixMilli()), "event IDs must exceed those of the lost registry")
	c.RequireRejected(problem.StaleVersion, registry.Command{Rebuild: &a}) // a delayed duplicate

	former := registry.Register{Node: registry.NodeEntry{Name: "B", UUID: "B", Incarnation: incarnation(1), Address: "B:1"}, Cluster: "c-0", JournalEpoch: 3}
	for _, wrong := range []registry.Register{
		{Node: former.Node, Cluster: "c-1", JournalEpoch: 3},
		{Node: former.Node, JournalEpoch: 3},
		{Node: former.Node, Cluster: "c-0", JournalEpoch: 4},
		{Node: former.Node, Cluster: "c-0"},
	} {
		c.RequireRejected(problem.StaleRegistry, registry.Command{Register: &wrong})
	}
	c.MustApply(registry.Command{Register: &former})

	used := registrytest.Bootstrapped(t, "A", "B")
	a = rebuildCommand()
	a.Maps[0].ExpectedVersion, a.Maps[0].Version = used.Version(), 99
	require.Contains(t, used.RequireRejected(problem.WouldLoseData, registry.Command{Rebuild: &a}), "has a primary")
	a.Cluster, a.Maps[0].Epoch = "c-1", 1
	used.RequireRejected(problem.BadRequest, registry.Command{Rebuild: &a})
	a.Maps[0].Epoch = 2
	a.Nodes[0].Incarnation, a.Maps[0].Primary = incarnation(2), replicaID("A", 2)
	used.MustApply(registry.Command{Rebuild: &a})
	require.Equal(t, []protocol.ReplicaIncarnation{replicaID("A", 1)}, used.Reg.Nodes["A"].Replaced)
	require.Contains(t, used.Reg.Nodes, "C", "registered nodes are retained")
}

// A rebuild that readmits a removed node must clear its maintenance flag, or the node would never be assigned a
// replica.
func TestRebuild_ClearsMaintenanceOfRemovedNode(t *testing.T) {
	g := registry.Registry{Cluster: "c-1", Nodes: map[string]registry.NodeEntry{
		"b": {Name: "b", Removed: true, Maintenance: true}, "c": {Name: "c", Maintenance: true},
	}}
	g, err := g.Apply(registry.Command{Rebuild: &registry.Rebuild{
		ExpectedCluster: "c-1", Cluster: "c-1", Reason: "fire", Nodes: []registry.NodeEntry{{Name: "b", UUID: "B"}, {Name: "c"}},
		Maps: []registry.RebuildMap{{
			Name: protocol.DefaultMapName, Epoch: 1, Version: 1, Primary: protocol.ReplicaIncarnation{UUID: "B"},
			Members: []protocol.UUID{"B"},
		}},
	}})
	require.NoError(t, err)
	require.False(t, g.Nodes["b"].Maintenance)
	require.True(t, g.Nodes["c"].Maintenance)
}

// The detail is a stored format, so if this test fails after a rewording, restore the wording.
func TestRebuild_EventlogDecodesLoss(t *testing.T) {
	for _, loss := range []string{"", "B is unreachable"} {
		c := &registrytest.Cluster{T: t}
		c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
		a := rebuildCommand()
		a.Loss, a.Reason = loss, "disk lost; nothing acknowledged is lost"
		c.MustApply(registry.Command{Rebuild: &a})
		lossPossible := c.Reg.History[len(c.Reg.History)-1].MayHaveLostWrites()
		require.Equal(t, loss != "", lossPossible)
	}
}
