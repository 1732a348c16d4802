package registry

import (
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MaxGrants limits the grants of all users together, because a restore sends them in a single admin request.
const MaxGrants = 5000

// userAt returns user i with each grant under its map's current name. A registry rebuild renames maps whose names
// collide, after which the stored name belongs to a map that the grant does not cover.
func (r Registry) userAt(i int) protocol.User {
	user := r.Users.List[i]
	for _, g := range r.Users.List[i].Grants {
		name := r.Maps[g.MapID].Name
		if g.Map == protocol.AllMaps || name == "" || name == g.Map {
			continue
		}
		replaceGrant(&user, g.Map)
		g.Map = name
		replaceGrant(&user, name, g)
	}
	return user
}

// renameGrants returns users with all grants for a map under its current name. Access depends on the map's ID, so the
// list needs no new version. One could hide a newer list that a rebuilt registry has yet to import from the nodes.
func renameGrants(users []protocol.User, config protocol.MapConfig) []protocol.User {
	users = slices.Clone(users)
	for i, user := range users {
		for _, g := range user.Grants {
			if g.MapID == config.Map && g.Map != config.Name {
				replaceGrant(&users[i], g.Map)
				g.Map = config.Name
				replaceGrant(&users[i], g.Map, g)
			}
		}
	}
	return users
}

// checkGrant returns an error if user cannot be given g.
func (r Registry) checkGrant(user protocol.User, g protocol.NamedGrant) error {
	if err := g.Check(); err != nil {
		return err
	}
	if g.Map != protocol.AllMaps {
		if _, err := r.MapByName(g.Map); err != nil {
			return err
		}
	}

	total := 0
	for _, u := range r.Users.List {
		total += len(u.Grants)
	}
	if _, replaces := user.FindGrant(g.Map); !replaces && total >= MaxGrants {
		return problem.Errorf(problem.StaleVersion,
			"the cluster's limit of %d grants is reached: revoke one first", MaxGrants)
	}
	return nil
}

// checkRevoke returns an error if user has no grant for mapName. Reporting success would suggest that the user has lost
// access, although the name may be misspelled or another grant may cover the map.
func checkRevoke(user protocol.User, mapName string) error {
	_, found := user.FindGrant(mapName)
	_, hasAllMaps := user.FindGrant(protocol.AllMaps)
	switch {
	case found:
		return nil
	case mapName == protocol.AllMaps:
		return problem.Errorf(problem.NotFound,
			"user %s has no grant for all maps: revoke grants for single maps with --map", user.Name)
	case hasAllMaps:
		return problem.Errorf(problem.NotFound, "user %s has a grant for all maps, which cannot exclude map %.70q: "+
			"grant the maps that it needs, then revoke with --all-maps", user.Name, mapName)
	}
	return problem.Errorf(problem.NotFound,
		"user %s has no grant for map %.70q: see understudy user list", user.Name, mapName)
}

// bindGrant returns g with the ID of its map. If the map does not exist, the result has no permission.
func (r Registry) bindGrant(g protocol.NamedGrant) protocol.Grant {
	if g.Map == protocol.AllMaps {
		return protocol.Grant{Permission: g.Permission, Map: g.Map}
	}

	config, err := r.MapByName(g.Map)
	if err != nil {
		return protocol.Grant{Map: g.Map}
	}
	return protocol.Grant{Permission: g.Permission, Map: g.Map, MapID: config.Map}
}

// replaceGrant removes the user's grant for mapName, if any, and inserts the optional replacement. It returns the removed
// grant as event values. The old slice is not modified, because earlier registries share it.
func replaceGrant(user *protocol.User, mapName string, replacement ...protocol.Grant) (former []string) {
	i, found := user.FindGrant(mapName)
	rest := user.Grants[i:]
	if found {
		former = grantValues(rest[0].Named())
		rest = rest[1:]
	}

	user.Grants = slices.Concat(user.Grants[:i], replacement, rest)
	return former
}

// grantValues returns g as the values of a [HistoryEvent].
func grantValues(g protocol.NamedGrant) []string {
	if g.Map == protocol.AllMaps {
		return []string{string(g.Permission)}
	}
	return []string{string(g.Permission), g.Map}
}

// Grants describes the named user's grants. The result is empty if there is no such user, and is never nil.
func (r Registry) Grants(name string) []protocol.GrantStatus {
	grants := []protocol.GrantStatus{}
	i, found := r.Users.Find(name)
	if !found {
		return grants
	}

	for _, g := range r.userAt(i).Grants {
		_, exists := r.Maps[g.MapID]
		grants = append(grants, protocol.GrantStatus{NamedGrant: g.Named(), Deleted: g.Map != protocol.AllMaps && !exists})
	}
	return grants
}

// isOrphaned reports whether g is for a deleted or hidden map.
func (r Registry) isOrphaned(g protocol.Grant) bool {
	config, exists := r.Maps[g.MapID]
	return g.Map != protocol.AllMaps && (!exists || config.Hidden)
}

// OrphanedGrants returns the users that have a grant for a deleted or hidden map, by the name of that map.
func (r Registry) OrphanedGrants() map[string][]string {
	orphans := map[string][]string{}
	for _, u := range r.Users.List {
		for _, g := range u.Grants {
			if r.isOrphaned(g) {
				orphans[g.Map] = append(orphans[g.Map], u.Name)
			}
		}
	}
	return orphans
}

// regrant transfers to a restored map all grants for deleted maps of the same name.
func (r Registry) regrant(restored protocol.MapConfig, by string, at time.Time) Registry {
	list := slices.Clone(r.Users.List)
	var names []string
	for i, u := range list {
		j, found := u.FindGrant(restored.Name)
		if !found || !r.isOrphaned(u.Grants[j]) {
			continue
		}
		list[i].Grants = slices.Clone(u.Grants)
		list[i].Grants[j].MapID = restored.Map
		names = append(names, u.Name)
	}
	if len(names) == 0 {
		return r
	}

	r.Users = protocol.Users{Version: r.Users.Version + 1, List: list}
	return r.withEvent(HistoryEvent{Kind: KindAccessRestored, Map: restored.Map, By: by, Values: names}, at)
}
