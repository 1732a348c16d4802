package protocol

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// RootUser is the user name of clients that log in with the cluster's secret. They may do everything. The name is
// in no list of users, so the secret works without a registry.
const RootUser = "root"

// Permission is what a user may do.
type Permission string

// The rights. Each includes those before it.
const (
	MayRead  Permission = "read"
	MayWrite Permission = "write"
	MayAdmin Permission = "admin" // orders, and everything else
)

// permissions lists the rights from the least to the greatest.
var permissions = []Permission{MayRead, MayWrite, MayAdmin}

// User is an account with which a program or a person logs in.
type User struct {
	Name string     `json:"name"`
	Can  Permission `json:"can"`
	// Map is the only map that the user may use, or nil for all maps. It is an id and not a name, so that the right
	// does not pass to a new map with the name of a dropped one. Only a restore passes it on.
	Map *MapID `json:"map,omitempty"`
	// Passwords has the SHA-256 of each valid password, newest last. Passwords are random, so they cannot be
	// guessed from a fast hash.
	Passwords [][]byte `json:"passwords"`
}

// May reports whether the user has a right on a map. If on is nil, the user must have it on all maps.
func (u User) May(permission Permission, on *MapID) bool {
	need := slices.Index(permissions, permission)
	granted := need >= 0 && slices.Index(permissions, u.Can) >= need
	return granted && (u.Map == nil || (on != nil && *on == *u.Map))
}

// Users is the list of users, ordered by name. The version rises with each change, so it shows which of two lists is
// newer. A list is replaced, never modified.
type Users struct {
	Version Version `json:"version"`
	List    []User  `json:"list"`
}

// Find returns the index of a user in the list, or the index at which that user would be inserted.
func (u Users) Find(name string) (index int, found bool) {
	return slices.BinarySearchFunc(u.List, name, func(user User, name string) int {
		return strings.Compare(user.Name, name)
	})
}

// CheckUser refuses an invalid name of a user, and a right that a user cannot have. The argument oneMap says whether
// the right is limited to one map.
func CheckUser(name string, can Permission, oneMap bool) error {
	if err := CheckName("user", name); err != nil {
		return err
	}
	switch {
	case name == RootUser:
		return problem.Errorf(problem.BadRequest, "%s is reserved for the cluster secret: choose another name", name)
	case !slices.Contains(permissions, can):
		return problem.Errorf(problem.BadRequest, "%q is not a valid permission: use read, write or admin", can)
	case can == MayAdmin && oneMap:
		return problem.Errorf(problem.BadRequest,
			"the admin permission applies to the whole cluster: omit the map, or use write")
	}
	return nil
}

// Saved is what a backup holds of a cluster besides its maps.
type Saved struct {
	Settings Settings    `json:"settings"`
	Users    []SavedUser `json:"users"` // ordered by name
}

// SavedUser is a [User] in a backup. It has the name of its map, because a restored map gets another id.
type SavedUser struct {
	Name      string     `json:"name"`
	Can       Permission `json:"can"`
	Map       string     `json:"map,omitempty"` // empty for all maps
	Passwords [][]byte   `json:"passwords"`
}
