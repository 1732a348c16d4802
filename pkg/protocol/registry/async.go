package registry

import (
	"maps"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// CheckAsyncStandby returns an error if the named node cannot currently register as an asynchronous standby.
func (r Registry) CheckAsyncStandby(name string) error {
	others := slices.DeleteFunc(r.asyncStandbys(), func(u protocol.UUID) bool { return u == r.Nodes[name].UUID })
	if len(others) >= protocol.MaxAsyncStandbys {
		return problem.Errorf(problem.Forbidden,
			"%s cannot be an asynchronous standby: the limit of %d is reached. Remove one with understudy node remove",
			name, len(others))
	}
	return nil
}

// asyncStandbys returns the sorted UUIDs of all asynchronous standbys that have not been removed.
func (r Registry) asyncStandbys() (all []protocol.UUID) {
	for _, n := range r.Nodes {
		if n.Async && !n.Removed {
			all = append(all, n.UUID)
		}
	}
	slices.Sort(all)
	return all
}

// withAsyncStandbys returns config with the given asynchronous standbys set and removed from its members. This keeps
// the membership rules unaware of asynchronous standbys: a primary adds only members to the in-sync set, and an in-sync
// replica that is not a member hands over and leaves. A map needs at least one member, so the members are left
// unchanged if all of them are asynchronous.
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

// updateAsyncStandbys stores a new version of every map whose AsyncStandbys list is out of date.
func (r Registry) updateAsyncStandbys() Registry {
	asyncStandbys := r.asyncStandbys()
	for _, id := range slices.Sorted(maps.Keys(r.Maps)) {
		if config := r.Maps[id]; !slices.Equal(config.AsyncStandbys, asyncStandbys) {
			r = r.withMap(id, config) // withMap updates AsyncStandbys.
		}
	}
	return r
}
