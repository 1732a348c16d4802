package registry

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MaxUsers bounds the users of a cluster: each node gets the whole list.
const MaxUsers = 1000

// maxPasswords is how many passwords a user can have: the second one replaces the first while
// programs change from one to the other.
const maxPasswords = 2

// UserChange is a kind of change of a user.
type UserChange string

// The kinds of changes.
const (
	// UserSet adds a user with a password. One that is there gets other rights, and keeps its
	// passwords.
	UserSet             UserChange = "set"
	UserNewPassword     UserChange = "new-password"      // beside the present one
	UserDropOldPassword UserChange = "drop-old-password" // the newer one stays
	UserRemove          UserChange = "remove"
)

// ChangeUser changes a user.
type ChangeUser struct {
	Do   UserChange `json:"do"`
	Name string     `json:"name"`
	By   string     `json:"by,omitempty"` // the operator, for the history

	Can      protocol.Right  `json:"can,omitempty"`      // of UserSet
	Map      *protocol.MapID `json:"map,omitempty"`      // of UserSet
	Password []byte          `json:"password,omitempty"` // SHA-256 of a new one
}

func (c ChangeUser) apply(g Registry, at time.Time) (Registry, error) {
	if err := c.check(g); err != nil {
		return g, err
	}
	list := slices.Clone(g.Users.List)
	i, there := g.Users.Find(c.Name)
	did := "was removed"
	switch c.Do {
	case UserSet:
		if !there {
			list = slices.Insert(list, i, protocol.User{Name: c.Name, Passwords: [][]byte{c.Password}})
		}
		list[i].Can, list[i].Map = c.Can, c.Map
		did = fmt.Sprintf("has the right %q for %s now", c.Can, g.mapsOf(list[i]))
	case UserNewPassword:
		list[i].Passwords = append(slices.Clip(list[i].Passwords), c.Password)
		did = "got a second password"
	case UserDropOldPassword:
		list[i].Passwords = list[i].Passwords[1:]
		did = "has only the newer password now"
	case UserRemove:
		list = slices.Delete(list, i, i+1)
	}
	g.Users = protocol.Users{Version: g.Users.Version + 1, List: list}
	return g.note(HistoryEvent{Kind: KindUser, Detail: "user " + c.Name + " " + did + byOperator(c.By)}, at), nil
}

// mapsOf names the maps that a user may use.
func (g Registry) mapsOf(u protocol.User) string {
	if u.Map == nil {
		return "all maps"
	}
	return "map " + g.MapName(*u.Map)
}

func (c ChangeUser) check(g Registry) error {
	i, there := g.Users.Find(c.Name)
	passwords := 0
	if there {
		passwords = len(g.Users.List[i].Passwords)
	}
	switch {
	case g.Cluster == "":
		return problem.Errorf(problem.WrongCluster, "the registry has not been founded yet")
	case c.Do == UserSet:
		return c.checkSet(g, there)
	case !there:
		return problem.Errorf(problem.NotFound, "there is no user %q: client -users lists them", c.Name)
	case c.Do == UserNewPassword && passwords >= maxPasswords:
		return problem.Errorf(problem.StaleVersion, "%s has two passwords already: end the older one first, with client -drop-old-password %s", c.Name, c.Name)
	case c.Do == UserDropOldPassword && passwords < 2:
		return problem.Errorf(problem.StaleVersion, "%s has only one password: make a new one first, with client -new-password %s", c.Name, c.Name)
	case !slices.Contains([]UserChange{UserNewPassword, UserDropOldPassword, UserRemove}, c.Do):
		return problem.Errorf(problem.BadRequest, "a user cannot be changed by %q", c.Do)
	}
	return nil
}

func (c ChangeUser) checkSet(g Registry, there bool) error {
	if err := protocol.CheckUser(c.Name, c.Can, c.Map != nil); err != nil {
		return err
	}
	if c.Map != nil {
		if _, ok := g.Maps[*c.Map]; !ok {
			return problem.Errorf(problem.NotFound, "there is no map %d: it was dropped", *c.Map)
		}
	}
	if !there && len(g.Users.List) >= MaxUsers {
		return problem.Errorf(problem.StaleVersion, "there are %d users, and no more are possible: remove one first", len(g.Users.List))
	}
	return nil
}

// takeUsers stores a list that a node has, if it is newer.
func (g Registry) takeUsers(l protocol.Users, at time.Time) (Registry, error) {
	if l.Version <= g.Users.Version || !protocol.IsPossible(l.Version, at) {
		return g, nil
	}
	g.Users = l
	return g.note(HistoryEvent{Kind: KindUser, Detail: fmt.Sprintf("the list of %d users was taken from the nodes: it is newer", len(l.List))}, at), nil
}
