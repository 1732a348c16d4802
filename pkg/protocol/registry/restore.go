package registry

import (
	"crypto/sha256"
	"maps"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// RaiseEpoch moves a map's current primary to a new epoch of at least Epoch. A restore derives its revisions from that
// epoch, so a later forced failover continues above them even on a replica that missed the restore. See "Restores" in
// PROTOCOL.md.
type RaiseEpoch struct {
	Map     protocol.MapID   `json:"map"`
	Version protocol.Version `json:"version"`
	Epoch   protocol.Epoch   `json:"epoch"`
	By      string           `json:"by,omitempty"`
}

func (r RaiseEpoch) apply(reg Registry, at time.Time) (Registry, error) {
	config, err := reg.checkVersion(r.Map, r.Version)
	node, ok := reg.NodeByUUID(config.Primary.UUID)
	if err != nil || !ok || node.Incarnation != config.Primary.Incarnation {
		return reg, problem.Errorf(problem.NoPrimary, "map %s is being reconfigured: retry shortly", reg.MapName(r.Map))
	}
	config = config.Clone()
	config.Epoch = max(config.Epoch+1, r.Epoch)
	// Down dates from the last promotion, and would make the primary remove those replicas before they can reconnect.
	config.Down = nil
	reg = reg.withMap(r.Map, config)
	return reg.withEvent(HistoryEvent{
		Kind: KindRestoreStarted, Map: r.Map, Epoch: config.Epoch, Version: reg.Maps[r.Map].Version, Node: node.Name,
		By: r.By,
	}, at), nil
}

// EndRestore atomically makes a restore's hidden maps visible and installs the users and settings.
type EndRestore struct {
	Maps     []protocol.MapID         `json:"maps"`
	Metadata *protocol.BackupMetadata `json:"metadata,omitempty"` // if nil, users and settings are unchanged
	// Regrant lists restored maps that take over the grants for deleted maps of the same name.
	Regrant []protocol.MapID `json:"regrant,omitempty"`
	// Limits holds the limits to set, by the name of the map. Maps that do not exist are ignored.
	Limits map[string]int64 `json:"limits,omitempty"`
	// Abort deletes the listed maps that are still hidden, and changes nothing else.
	Abort bool   `json:"abort,omitempty"`
	By    string `json:"by,omitempty"`
}

func (e EndRestore) apply(before Registry, at time.Time) (Registry, error) {
	reg := before
	for _, id := range e.Maps {
		switch config, ok := reg.Maps[id]; {
		case e.Abort && config.Hidden:
			// This cannot fail, because the map exists and is not the default map.
			reg, _ = DropMap{Map: id, Name: config.Name, By: e.By}.apply(reg, at)
		case e.Abort:
			// The map is either deleted already or visible and must be kept.
		case !ok:
			return before, errRestoredMapDeleted()
		default:
			config = config.Clone()
			config.Hidden = false
			reg = reg.withMap(id, config).withEvent(HistoryEvent{Kind: KindMapRestored, Map: id, By: e.By}, at)
		}
	}
	if e.Abort {
		return reg, nil
	}

	for _, name := range slices.Sorted(maps.Keys(e.Limits)) {
		if config, err := reg.MapByName(name); err == nil {
			reg, _ = SetLimit{Map: config.Map, Limit: e.Limits[name], By: e.By}.apply(reg, at) // The map exists.
		}
	}
	for _, id := range e.Regrant {
		config, ok := reg.Maps[id]
		if !ok {
			return before, errRestoredMapDeleted()
		}
		reg = reg.regrant(config, e.By, at)
	}
	if e.Metadata == nil {
		return reg, nil
	}

	ids := map[string]protocol.MapID{}
	for id, config := range reg.Maps {
		ids[config.Name] = id
	}
	mapExists := func(name string) bool {
		_, ok := ids[name]
		return ok
	}
	if err := CheckBackupMetadata(e.Metadata, mapExists); err != nil {
		return before, err
	}
	if len(reg.Users.List) > 0 {
		return before, problem.Errorf(problem.StaleVersion,
			"users were added during the restore: remove them first")
	}

	reg.Settings = e.Metadata.Settings
	reg.Settings.Paused = before.Settings.Paused // A backup taken during maintenance must not disable failover.
	reg.Settings.OffersDisabled = before.Settings.OffersDisabled
	reg.Users = protocol.Users{Version: reg.Users.Version + 1}
	for _, u := range e.Metadata.Users {
		user := protocol.User{Name: u.Name, Passwords: u.Passwords}
		for _, g := range u.Grants {
			user.Grants = append(user.Grants, protocol.Grant{Permission: g.Permission, Map: g.Map, MapID: ids[g.Map]})
		}
		reg.Users.List = append(reg.Users.List, user)
	}

	return reg.withEvent(HistoryEvent{
		Kind: KindClusterRestored, By: e.By, Values: []string{strconv.Itoa(len(reg.Users.List))},
	}, at), nil
}

func errRestoredMapDeleted() error {
	return problem.Errorf(problem.StaleVersion, "a map of this restore was deleted by an operator or by another restore")
}

// BackupMetadata returns the users and settings to include in a backup. It omits grants for deleted or hidden maps, which
// the backup does not contain.
func BackupMetadata(reg Registry) protocol.BackupMetadata {
	s := protocol.BackupMetadata{Settings: reg.Settings, Users: []protocol.BackupUser{}}
	for i, u := range reg.Users.List {
		saved := protocol.BackupUser{Name: u.Name, Passwords: u.Passwords}
		for _, g := range reg.userAt(i).Grants {
			if !reg.isOrphaned(g) {
				saved.Grants = append(saved.Grants, g.Named())
			}
		}
		s.Users = append(s.Users, saved)
	}
	return s
}

// CheckBackupMetadata validates the users and settings from a backup. mapExists reports whether the named map will
// exist after the restore.
func CheckBackupMetadata(s *protocol.BackupMetadata, mapExists func(name string) bool) error {
	if err := s.Settings.Validate(); err != nil {
		return problem.Errorf(problem.BadRequest, "%v", err)
	}
	if len(s.Users) > MaxUsers {
		return problem.Errorf(problem.BadRequest, "too many users: %d, limit %d", len(s.Users), MaxUsers)
	}

	// A public key hash carries an additional marker byte.
	isInvalidHash := func(p []byte) bool { return len(p) != sha256.Size && len(p) != sha256.Size+1 }
	grants := 0
	for i, u := range s.Users {
		switch err := protocol.CheckUserName(u.Name); {
		case err != nil:
			return err
		case i > 0 && u.Name <= s.Users[i-1].Name:
			return problem.Errorf(problem.BadRequest, "user %s comes after user %s: users must be sorted by name",
				u.Name, s.Users[i-1].Name)
		case len(u.Passwords) == 0 || len(u.Passwords) > maxPasswords || slices.ContainsFunc(u.Passwords, isInvalidHash):
			return problem.Errorf(problem.BadRequest, "user %s needs the hashes of 1 to %d passwords",
				u.Name, maxPasswords)
		}
		if err := checkBackupGrants(u, mapExists); err != nil {
			return err
		}
		grants += len(u.Grants)
	}

	if grants > MaxGrants {
		return problem.Errorf(problem.BadRequest, "too many grants: %d, limit %d", grants, MaxGrants)
	}
	return nil
}

func checkBackupGrants(u protocol.BackupUser, mapExists func(name string) bool) error {
	for i, g := range u.Grants {
		switch err := g.Check(); {
		case err != nil:
			return err
		case i > 0 && g.Map <= u.Grants[i-1].Map:
			return problem.Errorf(problem.BadRequest,
				"the grants of user %s must be sorted by map, with one for each", u.Name)
		case g.Map != protocol.AllMaps && !mapExists(g.Map):
			return problem.Errorf(problem.BadRequest, "the map %q of user %s is missing", g.Map, u.Name)
		}
	}
	return nil
}
