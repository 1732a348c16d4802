package registry

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// RaiseEpoch gives the primary of a map a new epoch, at least Epoch. A restore takes its revisions
// from that epoch. So a later override goes on above them, also on a replica that has missed the
// restore.
type RaiseEpoch struct {
	Map     protocol.MapID   `json:"map"`
	Version protocol.Version `json:"version"`
	Epoch   protocol.Epoch   `json:"epoch"`
	By      string           `json:"by,omitempty"`
}

func (c RaiseEpoch) apply(g Registry, at time.Time) (Registry, error) {
	r, err := g.checkVersion(c.Map, c.Version)
	node, ok := g.NodeOf(r.Primary.UUID)
	if err != nil || !ok || node.Boot != r.Primary.Boot {
		return g, problem.Errorf(problem.NoPrimary, "map %s is changing: try again in a moment", g.MapName(c.Map))
	}
	r = r.Clone()
	r.Epoch = max(r.Epoch+1, c.Epoch)
	r.Down = nil // of the last promotion: the primary would remove such a replica before it can connect again
	g = g.withMap(c.Map, r)
	return g.note(HistoryEvent{
		Kind: KindRestore, Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version, Node: node.Name,
		Detail: "a restore of map " + r.Name + " was begun" + byOperator(c.By),
	}, at), nil
}

// EndRestore makes hidden maps visible, and sets users and settings: all of it, or nothing.
type EndRestore struct {
	Maps  []protocol.MapID `json:"maps"`
	Saved *protocol.Saved  `json:"saved,omitempty"` // nil: users and settings stay
	// Abort drops those of the maps that are still hidden, and changes nothing else.
	Abort bool   `json:"abort,omitempty"`
	By    string `json:"by,omitempty"`
}

func (c EndRestore) apply(before Registry, at time.Time) (Registry, error) {
	g := before
	for _, id := range c.Maps {
		switch r, ok := g.Maps[id]; {
		case c.Abort && r.Hidden:
			g, _ = DropMap{Map: id, Name: r.Name, By: c.By}.apply(g, at) // it is there, and not the default map
		case c.Abort:
		case !ok:
			return before, problem.Errorf(problem.StaleVersion, "a map of this restore was dropped, by an operator or by another restore")
		default:
			r = r.Clone()
			r.Hidden = false
			g = g.withMap(id, r).note(HistoryEvent{Kind: KindRestore, Map: id, Detail: "map " + r.Name + " was restored" + byOperator(c.By)}, at)
		}
	}
	if c.Saved == nil || c.Abort {
		return g, nil
	}
	ids := map[string]*protocol.MapID{}
	for id, r := range g.Maps {
		ids[r.Name] = &id
	}
	if err := CheckSaved(c.Saved, func(name string) bool { return ids[name] != nil }); err != nil {
		return before, err
	}
	if len(g.Users.List) > 0 {
		return before, problem.Errorf(problem.StaleVersion, "the cluster has got users during the restore: remove them first")
	}
	g.Settings, g.Users = c.Saved.Settings, protocol.Users{Version: g.Users.Version + 1}
	g.Settings.Paused = before.Settings.Paused // a backup made during maintenance must not turn failovers off
	for _, u := range c.Saved.Users {
		g.Users.List = append(g.Users.List, protocol.User{Name: u.Name, Can: u.Can, Map: ids[u.Map], Passwords: u.Passwords})
	}
	return g.note(HistoryEvent{Kind: KindRestore, Detail: fmt.Sprintf("the settings and %d users were restored%s", len(g.Users.List), byOperator(c.By))}, at), nil
}

// SavedOf returns users and settings for a backup. Users of a map that is in no backup are left out.
func SavedOf(g Registry) protocol.Saved {
	s := protocol.Saved{Settings: g.Settings, Users: []protocol.SavedUser{}}
	for _, u := range g.Users.List {
		saved := protocol.SavedUser{Name: u.Name, Can: u.Can, Passwords: u.Passwords}
		if u.Map != nil {
			r, ok := g.Maps[*u.Map]
			if !ok || r.Hidden {
				continue
			}
			saved.Map = r.Name
		}
		s.Users = append(s.Users, saved)
	}
	return s
}

// CheckSaved refuses users and settings that no registry can have.
func CheckSaved(s *protocol.Saved, isMap func(name string) bool) error {
	if err := s.Settings.Validate(); err != nil {
		return problem.Errorf(problem.BadRequest, "%v", err)
	}
	if len(s.Users) > MaxUsers {
		return problem.Errorf(problem.BadRequest, "there are %d users: at most %d are possible", len(s.Users), MaxUsers)
	}
	noHash := func(p []byte) bool { return len(p) != sha256.Size && len(p) != sha256.Size+1 } // that of a public key has a mark
	for i, u := range s.Users {
		switch err := protocol.CheckUser(u.Name, u.Can, u.Map != ""); {
		case err != nil:
			return err
		case i > 0 && u.Name <= s.Users[i-1].Name:
			return problem.Errorf(problem.BadRequest, "user %s comes after user %s: they are listed by name", u.Name, s.Users[i-1].Name)
		case u.Map != "" && !isMap(u.Map):
			return problem.Errorf(problem.BadRequest, "the map %.70q of user %s is missing", u.Map, u.Name)
		case len(u.Passwords) == 0 || len(u.Passwords) > maxPasswords || slices.ContainsFunc(u.Passwords, noHash):
			return problem.Errorf(problem.BadRequest, "user %s needs the hashes of 1 to %d passwords", u.Name, maxPasswords)
		}
	}
	return nil
}
