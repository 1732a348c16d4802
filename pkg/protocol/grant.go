package protocol

import (
	"slices"

	"understudy.example/pkg/problem"
)

// Permission is a level of access.
type Permission string

// Permissions. Each implies the preceding ones.
const (
	PermRead  Permission = "read"
	PermWrite Permission = "write"
	PermAdmin Permission = "admin" // admin requests and everything else
)

// permissions is ordered from least to most privileged.
var permissions = []Permission{PermRead, PermWrite, PermAdmin}

func (p Permission) implies(other Permission) bool {
	need := slices.Index(permissions, other)
	return need >= 0 && slices.Index(permissions, p) >= need
}

// AllMaps takes the place of a map's name in a grant for all current and future maps. No map can have this name, and it
// is not the zero value, so a missing name never grants access to everything.
const AllMaps = "*"

// Grant gives a user a permission on one map or on all maps.
type Grant struct {
	Permission Permission `json:"permission"`
	// Map is the map's name or [AllMaps]. It identifies the grant even after the map has been deleted.
	Map string `json:"map"`
	// MapID determines which map a single-map grant covers, so that the grant does not carry over to a new map that
	// reuses a deleted map's name. Only a restore transfers it.
	MapID MapID `json:"map_id,omitempty"`
}

// covers reports whether g applies to a map, or to all maps if mapID is nil.
func (g Grant) covers(mapID *MapID) bool {
	return g.Map == AllMaps || (mapID != nil && *mapID == g.MapID)
}

// Named returns g without its map ID.
func (g Grant) Named() NamedGrant { return NamedGrant{Permission: g.Permission, Map: g.Map} }

// NamedGrant is a [Grant] as operators and backups specify it, without a map ID.
type NamedGrant struct {
	Permission Permission `json:"permission"`
	Map        string     `json:"map"` // a map's name or [AllMaps]
}

// Check validates g. It does not check that the map exists.
func (g NamedGrant) Check() error {
	switch {
	case !slices.Contains(permissions, g.Permission):
		return problem.Errorf(problem.BadRequest, "%.70q is not a valid permission: use read, write or admin", g.Permission)
	case g.Map == AllMaps:
		return nil
	case g.Permission == PermAdmin:
		return problem.Errorf(problem.BadRequest,
			"the admin permission applies to the whole cluster: grant it for all maps, or use write")
	}
	return CheckName("map", g.Map)
}

// String returns a phrase such as "write permission for map orders".
func (g NamedGrant) String() string {
	if g.Map == AllMaps {
		return string(g.Permission) + " permission for all maps"
	}
	return string(g.Permission) + " permission for map " + g.Map
}

// GrantStatus describes a [Grant] to an operator.
type GrantStatus struct {
	NamedGrant
	Deleted bool `json:"deleted,omitempty"` // the map was deleted, so the grant has no effect unless it is restored
}
