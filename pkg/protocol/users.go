package protocol

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// RootUser is the name of those who have the cluster's secret. They may do everything. The name
// is in no list: the secret works without a registry.
const RootUser = "root"

// Right is what a user may do.
type Right string

// The rights. Each includes those before it.
const (
	MayRead  Right = "read"
	MayWrite Right = "write"
	MayAdmin Right = "admin" // orders, and everything else
)

// rights lists them in order.
var rights = []Right{MayRead, MayWrite, MayAdmin}

// User is a program or a person with a password.
type User struct {
	Name string `json:"name"`
	Can  Right  `json:"can"`
	// Map is the only map that the user may use; nil: all maps. It is no name: a new map with the
	// name of a dropped one is another map.
	Map *MapID `json:"map,omitempty"`
	// Passwords has the SHA-256 of each password that is valid, newest last. Passwords are
	// random, so that nobody can guess one from it.
	Passwords [][]byte `json:"passwords"`
}

// May reports whether the user has a right for a map, or with nil for all maps.
func (u User) May(do Right, on *MapID) bool {
	need := slices.Index(rights, do)
	return need >= 0 && slices.Index(rights, u.Can) >= need && (u.Map == nil || on != nil && *on == *u.Map)
}

// Users is the list of users, by name. The version rises with each change, so of two lists the
// newer one is known. Lists are replaced, never modified.
type Users struct {
	Version Version `json:"version"`
	List    []User  `json:"list"`
}

// Find returns the place of a user in the list, or the place where it would be.
func (l Users) Find(name string) (at int, there bool) {
	return slices.BinarySearchFunc(l.List, name, func(u User, name string) int { return strings.Compare(u.Name, name) })
}

// CheckUser refuses a name that no user can have, and rights that make no sense. oneMap says that
// they are for one map.
func CheckUser(name string, can Right, oneMap bool) error {
	if err := CheckName("user", name); err != nil {
		return err
	}
	switch {
	case name == RootUser:
		return problem.Errorf(problem.BadRequest, "%s is the user of the secret file: choose another name", name)
	case !slices.Contains(rights, can):
		return problem.Errorf(problem.BadRequest, "%q is no right: use read, write or admin", can)
	case can == MayAdmin && oneMap:
		return problem.Errorf(problem.BadRequest, "the right admin is for the whole cluster: leave out the map, or use write")
	}
	return nil
}

// Saved is what a backup has of a cluster besides its maps.
type Saved struct {
	Settings Settings    `json:"settings"`
	Users    []SavedUser `json:"users"` // by name
}

// SavedUser is a [User] with the name of its map: a restored map has another id.
type SavedUser struct {
	Name      string   `json:"name"`
	Can       Right    `json:"can"`
	Map       string   `json:"map,omitempty"` // empty: all maps
	Passwords [][]byte `json:"passwords"`
}
