package registry

import (
	"maps"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MayFollow returns why the named node cannot be registered as a follower now, or nil.
func (g Registry) MayFollow(name string) error {
	if g.Level < protocol.FollowerLevel {
		return problem.Errorf(problem.UnsupportedVersion, "%s does not follow yet: that needs feature level %d, which a cluster gets when it has a primary and no process runs an older version", name, protocol.FollowerLevel)
	}
	others := slices.DeleteFunc(g.followers(), func(u protocol.UUID) bool { return u == g.Nodes[name].UUID })
	if len(others) >= protocol.MaxFollowers {
		return problem.Errorf(problem.Forbidden, "%s does not follow: there are %d followers, and no more are possible. Remove one with client -remove", name, len(others))
	}
	return nil
}

// followers returns the data directories of the followers, in order.
func (g Registry) followers() (all []protocol.UUID) {
	for _, n := range g.Nodes {
		if n.Follower && !n.Removed {
			all = append(all, n.UUID)
		}
	}
	slices.Sort(all)
	return all
}

// withFollowers returns r with the given followers. They are no members, so the rules for members
// need not know of them: a primary adds only members to the in-sync set, and a replica in sync that
// is no member hands over and leaves. But a map needs a member, so its last ones stay.
func withFollowers(r protocol.MapConfig, followers []protocol.UUID) protocol.MapConfig {
	r.Followers = followers
	if !slices.ContainsFunc(r.Members, r.IsFollower) {
		return r
	}
	members := slices.DeleteFunc(slices.Clone(r.Members), r.IsFollower)
	if len(members) == 0 {
		return r
	}
	r.Members = members
	for _, u := range followers {
		if r.IsInSync(u) && !r.IsLeaving(u) {
			r.Leaving = append(slices.Clip(r.Leaving), u)
		}
	}
	return r
}

// followersChanged gives each map the present followers.
func (g Registry) followersChanged() Registry {
	followers := g.followers()
	for _, id := range slices.Sorted(maps.Keys(g.Maps)) {
		if r := g.Maps[id]; !slices.Equal(r.Followers, followers) {
			g = g.withMap(id, r)
		}
	}
	return g
}
