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

func asFollower(u protocol.UUID, boot uint64) registry.Command {
	c := withLevel(u, boot, protocol.FollowerLevel)
	c.Register.Node.Follower = true
	return c
}

// readyForFollowers returns a cluster with A and B in sync, whose nodes keep their boots.
func readyForFollowers(t *testing.T) *registrytest.Cluster {
	c := registrytest.Born(t, "A", "B")
	c.Refuses(problem.UnsupportedVersion, asFollower("F", 1))
	for _, n := range c.Reg.Nodes {
		c.Does(withLevel(n.UUID, 1, protocol.FollowerLevel))
	}
	c.Does(registry.Command{RaiseLevel: protocol.FollowerLevel})
	return c
}

func TestAFollowerNeverGetsInSync(t *testing.T) {
	c := readyForFollowers(t)
	c.Does(asFollower("F", 1))
	require.True(t, c.Config().IsFollower("F"))
	c.Does(registrytest.Members(c.Version(), "A", "B", "F")) // decided before it was known as a follower
	r := c.Config()
	require.False(t, r.IsMember("F"))
	c.Refuses(problem.BadRequest, registrytest.Change(r.Version, r.Epoch, r.Primary, "A", "B", "F"))
	c.Refuses(problem.WouldLoseData, registrytest.Promote(r.Version, protocol.ReplicaBoot{UUID: "F", Boot: c.Reg.Nodes["F"].Boot}))

	c.Does(asFollower("F", 2))
	require.Equal(t, r.Version, c.Version(), "its restart ends no request")
}

func TestNoMapIsBornAtAFollower(t *testing.T) {
	c := readyForFollowers(t)
	c.Does(asFollower("F", 1))
	f := protocol.ReplicaBoot{UUID: "F", Boot: c.Reg.Nodes["F"].Boot}
	c.Refuses(problem.TooFewCopies, registry.Command{CreateMap: &registry.CreateMap{Map: 7, Name: "orders", Nodes: []protocol.ReplicaBoot{f}}})
}

func TestAMemberThatBecomesAFollowerLeaves(t *testing.T) {
	c := readyForFollowers(t)
	c.Does(registrytest.Members(c.Version(), "A", "B"))
	c.Does(asFollower("B", 2))
	require.Equal(t, []protocol.UUID{"A"}, c.Config().Members)
	require.Equal(t, []protocol.UUID{"B"}, c.Config().Leaving)
	c.Does(asFollower("A", 2))
	require.Equal(t, []protocol.UUID{"A"}, c.Config().Members, "a map keeps its last member")
}

func TestFollowersAreLimited(t *testing.T) {
	c := readyForFollowers(t)
	for i := range protocol.MaxFollowers {
		c.Does(asFollower(protocol.UUID(fmt.Sprint("F", i)), 1))
	}
	c.Does(asFollower("F0", 2))
	c.Refuses(problem.Forbidden, asFollower("G", 1))
	c.Does(registry.Command{Remove: &registry.Remove{Node: "F0"}})
	require.False(t, c.Config().IsFollower("F0"))
	c.Does(asFollower("G", 1))
	require.Len(t, c.Config().Followers, protocol.MaxFollowers)
}
