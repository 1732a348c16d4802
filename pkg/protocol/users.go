package protocol

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// RootUser is the name of clients that authenticate with the cluster secret, and has all permissions. It never appears
// in the user list, so the secret works without a registry.
const RootUser = "root"

// User is an account for an application or a person.
type User struct {
	Name string `json:"name"`
	// Grants is sorted by map name, with at most one grant for each. A user without grants has no access.
	Grants []Grant `json:"grants,omitempty"`
	// Passwords holds the SHA-256 hash of each valid password, oldest first. A fast hash is sufficient because
	// passwords are randomly generated.
	Passwords [][]byte `json:"passwords"`
}

// HasPermission reports whether any grant gives u the permission on a map. If mapID is nil, the grant must cover all
// maps.
func (u User) HasPermission(permission Permission, mapID *MapID) bool {
	return slices.ContainsFunc(u.Grants, func(g Grant) bool { return g.covers(mapID) && g.Permission.implies(permission) })
}

// FindGrant returns the index of the grant for mapName, which may be [AllMaps], or the index at which it would be
// inserted.
func (u User) FindGrant(mapName string) (index int, found bool) {
	return slices.BinarySearchFunc(u.Grants, mapName, func(g Grant, name string) int {
		return strings.Compare(g.Map, name)
	})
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

// CheckUserName validates a user's name.
func CheckUserName(name string) error {
	if name == RootUser {
		return problem.Errorf(problem.BadRequest, "%s is reserved for the cluster secret: choose another name", name)
	}
	return CheckName("user", name)
}

// BackupMetadata is the cluster state that a backup contains in addition to the maps.
type BackupMetadata struct {
	Settings Settings     `json:"settings"`
	Users    []BackupUser `json:"users"` // sorted by name
}

// BackupUser is a [User] in a backup. It refers to maps only by name, because a restored map is assigned a new ID.
type BackupUser struct {
	Name      string       `json:"name"`
	Grants    []NamedGrant `json:"grants,omitempty"` // sorted by map name
	Passwords [][]byte     `json:"passwords"`
}
