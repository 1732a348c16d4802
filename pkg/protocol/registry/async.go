package registry

import (
	"maps"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// CheckAsyncStandby returns why the named node cannot be registered as a follower now, or nil.
func (r Registry) CheckAsyncStandby(name string) error {
	if err := r.FeatureLevel.Require(protocol.AsyncStandbyLevel, name+" cannot be an asynchronous standby yet: that"); err != nil {
		return err
	}
	others := slices.DeleteFunc(r.asyncStandbys(), func(u protocol.UUID) bool { return u == r.Nodes[name].UUID })
	if len(others) >= protocol.MaxAsyncStandbys {
		return problem.Errorf(problem.Forbidden,
			"%s cannot be an asynchronous standby: the limit of %d is reached. Remove one with understudy node remove",
			name, len(others))
	}
	return nil
}

// asyncStandbys returns the sorted data directories of the followers that are not removed.
func (r Registry) asyncStandbys() (all []protocol.UUID) {
	for _, n := range r.Nodes {
		if n.Async && !n.Removed {
			all = append(all, n.UUID)
		}
	}
	slices.Sort(all)
	return all
}

// withAsyncStandbys returns config with the given followers, and takes them out of its members. So the rules for members
// need not know of followers: a primary adds only members to the in-sync set, and a replica in sync that is not a
// member hands over and leaves. But a map needs a member, so if all members are followers, they stay.
func withAsyncStandbys(config protocol.MapConfig, asyncStandbys []protocol.UUID) protocol.MapConfig {
	config.AsyncStandbys = asyncStandbys
	if !slices.ContainsFunc(config.Members, config.IsAsync) {
		return config
	}
	members := slices.DeleteFunc(slices.Clone(config.Members), config.IsAsync)
	if len(members) == 0 {
		return config
	}
	config.Members = members
	for _, u := range asyncStandbys {
		if config.IsInSync(u) && !config.IsLeaving(u) {
			config.Leaving = append(slices.Clip(config.Leaving), u)
		}
	}
	return config
}

// updateAsyncStandbys gives a new version to each map whose list of followers is out of date.
func (r Registry) updateAsyncStandbys() Registry {
	asyncStandbys := r.asyncStandbys()
	for _, id := range slices.Sorted(maps.Keys(r.Maps)) {
		if config := r.Maps[id]; !slices.Equal(config.AsyncStandbys, asyncStandbys) {
			r = r.withMap(id, config) // withMap sets the followers.
		}
	}
	return r
}
