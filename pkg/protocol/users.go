package protocol

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// RootUser is the name of clients that authenticate with the cluster secret, and has all permissions. It never appears
// in the user list, so the secret works without a registry.
const RootUser = "root"

// Permission is a user's access level.
type Permission string

// Permissions. Each implies the preceding ones.
const (
	PermRead  Permission = "read"
	PermWrite Permission = "write"
	PermAdmin Permission = "admin" // admin requests and everything else
)

// permissions is ordered from least to most privileged.
var permissions = []Permission{PermRead, PermWrite, PermAdmin}

// User is an account for an application or a person.
type User struct {
	Name       string     `json:"name"`
	Permission Permission `json:"permission"`
	// Map restricts the user to one map, or is nil for all maps. It is an ID rather than a name so that the permission
	// does not carry over to a new map that reuses a deleted map's name. Only a restore transfers it.
	Map *MapID `json:"map,omitempty"`
	// Passwords holds the SHA-256 hash of each valid password, oldest first. A fast hash is sufficient because
	// passwords are randomly generated.
	Passwords [][]byte `json:"passwords"`
}

// HasPermission reports whether u has the given permission on a map. If mapID is nil, the permission must cover all
// maps.
func (u User) HasPermission(permission Permission, mapID *MapID) bool {
	need := slices.Index(permissions, permission)
	granted := need >= 0 && slices.Index(permissions, u.Permission) >= need
	return granted && (u.Map == nil || (mapID != nil && *mapID == *u.Map))
}

// Users is the immutable user list, sorted by name. Every change increments Version, which determines the newer of two
// lists.
type Users struct {
	Version Version `json:"version"`
	List    []User  `json:"list"`
}

// Find returns the index of the named user, or the index at which it would be inserted.
func (u Users) Find(name string) (index int, found bool) {
	return slices.BinarySearchFunc(u.List, name, func(user User, name string) int {
		return strings.Compare(user.Name, name)
	})
}

// CheckUser validates a user's name and permission. singleMap indicates that the permission is restricted to a single
// map.
func CheckUser(name string, permission Permission, singleMap bool) error {
	if err := CheckName("user", name); err != nil {
		return err
	}
	switch {
	case name == RootUser:
		return problem.Errorf(problem.BadRequest, "%s is reserved for the cluster secret: choose another name", name)
	case !slices.Contains(permissions, permission):
		return problem.Errorf(problem.BadRequest, "%q is not a valid permission: use read, write or admin", permission)
	case permission == PermAdmin && singleMap:
		return problem.Errorf(problem.BadRequest,
			"the admin permission applies to the whole cluster: omit the map, or use write")
	}
	return nil
}

// BackupMetadata is the cluster state that a backup contains in addition to the maps.
type BackupMetadata struct {
	Settings Settings     `json:"settings"`
	Users    []BackupUser `json:"users"` // sorted by name
}

// BackupUser is a [User] in a backup. It refers to its map by name, because a restored map is assigned a new ID.
type BackupUser struct {
	Name       string     `json:"name"`
	Permission Permission `json:"permission"`
	Map        string     `json:"map,omitempty"` // empty for all maps
	Passwords  [][]byte   `json:"passwords"`
}
