package registry_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func asAsyncStandby(u protocol.UUID, incarnation uint64) registry.Command {
	c := withLevel(u, incarnation, 0)
	c.Register.Node.Async = true
	return c
}

func TestAsyncStandby_NeverJoinsInSyncSet(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(asAsyncStandby("F", 1))
	require.True(t, c.Config().IsAsync("F"))
	c.MustApply(registrytest.Members(c.Version(), "A", "B", "F")) // decided before F was known to be async
	r := c.Config()
	require.False(t, r.IsMember("F"))
	c.RequireRejected(problem.BadRequest, registrytest.Change(r.Version, r.Epoch, r.Primary, "A", "B", "F"))
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(r.Version, protocol.ReplicaIncarnation{UUID: "F", Incarnation: c.Reg.Nodes["F"].Incarnation}))

	c.MustApply(asAsyncStandby("F", 2))
	require.Equal(t, r.Version, c.Version(), "its restart must not invalidate pending requests")
}

func TestAsyncStandby_CannotHostNewMap(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(asAsyncStandby("F", 1))
	f := protocol.ReplicaIncarnation{UUID: "F", Incarnation: c.Reg.Nodes["F"].Incarnation}
	c.RequireRejected(problem.TooFewReplicas, registry.Command{CreateMap: &registry.CreateMap{Map: 7, Name: "orders", Nodes: []protocol.ReplicaIncarnation{f}}})
}

func TestAsyncStandby_LeavesMembers(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Members(c.Version(), "A", "B"))
	c.MustApply(asAsyncStandby("B", 2))
	require.Equal(t, []protocol.UUID{"A"}, c.Config().Members)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	c.MustApply(asAsyncStandby("A", 2))
	require.Equal(t, []protocol.UUID{"A"}, c.Config().Members, "a map keeps its last member")
}

func TestAsyncStandby_CountIsLimited(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for i := range protocol.MaxAsyncStandbys {
		c.MustApply(asAsyncStandby(protocol.UUID(fmt.Sprint("F", i)), 1))
	}
	c.MustApply(asAsyncStandby("F0", 2))
	c.RequireRejected(problem.Forbidden, asAsyncStandby("G", 1))
	c.MustApply(registry.Command{Remove: &registry.Remove{Node: "F0"}})
	require.False(t, c.Config().IsAsync("F0"))
	c.MustApply(asAsyncStandby("G", 1))
	require.Len(t, c.Config().AsyncStandbys, protocol.MaxAsyncStandbys)
}
