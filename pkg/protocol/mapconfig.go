package protocol

import (
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
)

// MapConfig is the configuration of a map, as the registry stores it. It is immutable:
// each change makes a new one with a higher version.
type MapConfig struct {
	Map     MapID       `json:"map"`
	Name    string      `json:"name"`
	Version Version     `json:"version"`
	Epoch   Epoch       `json:"epoch"`
	Primary ReplicaBoot `json:"primary"`
	// InSync is the in-sync set, with the primary. A record is acknowledged only when
	// all of them have it on disk, and only they can be promoted.
	InSync []UUID `json:"in_sync"`
	// Addresses has the address at which each replica of InSync was added. A data
	// directory with the same uuid at another address is a copy, and may lack records.
	Addresses map[UUID]string `json:"addresses"`
	// Leaving lists the replicas that the primary must remove from InSync.
	Leaving []UUID `json:"leaving,omitempty"`
	// Down lists the replicas that were down at the last promotion. The new primary
	// removes them without waiting for them.
	Down []UUID `json:"down,omitempty"`
	// HeldOut lists the replicas of nodes in maintenance. They may follow, but are not
	// added to InSync.
	HeldOut []UUID `json:"held_out,omitempty"`
	// OverrideEpoch is the newest epoch that began with an override, 0 for none. A
	// journal that ends in an earlier epoch may have committed records that the
	// override gave up.
	OverrideEpoch Epoch `json:"override_epoch,omitempty"`
	// Members are the replicas that should have a copy, in sync or not.
	Members []UUID `json:"members"`
	// Followers are the replicas of the followers. They have a copy, and are no members.
	Followers []UUID `json:"followers,omitempty"`
	// Hidden means that a restore has created the map and has not ended. Clients do not find it by its name.
	Hidden bool `json:"hidden,omitempty"`
	// Placed means that an operator has chosen the primary. It then stays until the next
	// failover, whatever the balance.
	Placed bool `json:"placed,omitempty"`
	// Relieved is when a primary was last replaced because it was closed or its disk was
	// full, by the clock of the monitor that decided it.
	Relieved time.Time `json:"relieved,omitzero"`
}

// IsInSync reports whether u is in the in-sync set.
func (r MapConfig) IsInSync(u UUID) bool { return slices.Contains(r.InSync, u) }

// IsMember reports whether u is a member of the map.
func (r MapConfig) IsMember(u UUID) bool { return slices.Contains(r.Members, u) }

// IsLeaving reports whether the primary must remove u from the in-sync set.
func (r MapConfig) IsLeaving(u UUID) bool { return slices.Contains(r.Leaving, u) }

// IsDown reports whether u was down at the last promotion.
func (r MapConfig) IsDown(u UUID) bool { return slices.Contains(r.Down, u) }

// IsHeldOut reports whether u is kept out of the in-sync set for maintenance.
func (r MapConfig) IsHeldOut(u UUID) bool { return slices.Contains(r.HeldOut, u) }

// IsFollower reports whether u is the replica of a follower.
func (r MapConfig) IsFollower(u UUID) bool { return slices.Contains(r.Followers, u) }

// WantsCopy reports whether u is to have a copy of the map.
func (r MapConfig) WantsCopy(u UUID) bool { return r.IsMember(u) || r.IsInSync(u) || r.IsFollower(u) }

// MayAdd reports whether u may be added to the in-sync set.
func (r MapConfig) MayAdd(u UUID) bool {
	return r.IsMember(u) && !r.IsLeaving(u) && !r.IsHeldOut(u)
}

// Upstream returns the replica from which standby me receives records in a chain. The
// standbys in sync form the chain, in the order of their uuids. The first of them, and
// all other standbys, receive from the primary. This only saves the primary bandwidth:
// acknowledgements and promotions work as with Star.
func (r MapConfig) Upstream(me UUID) UUID {
	inChain := func(u UUID) bool {
		return u != r.Primary.UUID && r.IsInSync(u) && !r.IsLeaving(u)
	}
	up := r.Primary.UUID
	if !inChain(me) {
		return up
	}
	best := UUID("")
	for _, u := range r.InSync {
		if u < me && u > best && inChain(u) {
			best, up = u, u
		}
	}
	return up
}

// CheckVisible refuses clients that ask for a hidden map.
func (r MapConfig) CheckVisible() error {
	if r.Hidden {
		return problem.Errorf(problem.NotFound, "there is no map %q yet: its restore has not ended. If that was interrupted, repeat it", r.Name)
	}
	return nil
}

// CheckPossible refuses a configuration whose epoch or version cannot be valid.
func (r MapConfig) CheckPossible(now time.Time) error {
	if IsPossible(r.Epoch, now) && IsPossible(r.Version, now) {
		return nil
	}
	return problem.Errorf(problem.BadRequest, "the record of map %d has epoch %d and version %d, which no cluster reaches", r.Map, r.Epoch, r.Version)
}

// Clone returns a copy that shares nothing with r.
func (r MapConfig) Clone() MapConfig {
	r.InSync = slices.Clone(r.InSync)
	r.Addresses = maps.Clone(r.Addresses)
	r.Leaving = slices.Clone(r.Leaving)
	r.Down = slices.Clone(r.Down)
	r.HeldOut = slices.Clone(r.HeldOut)
	r.Members = slices.Clone(r.Members)
	r.Followers = slices.Clone(r.Followers)
	return r
}

// A follower is a node that copies every map, and is kept out of the in-sync sets for good. So no
// write waits for it, and it can be far away. Only an operator can make it a primary.

const (
	// FollowerLevel is the feature level that followers need.
	FollowerLevel Level = 1
	// MaxFollowers bounds the followers of a cluster. Each primary sends all records to each of them.
	MaxFollowers = 4
	// FollowerSilence is how long a connection to a follower may be silent. Its link may be slow or
	// lose packets, and a longer wait costs no client anything.
	FollowerSilence = 10 * time.Second
)

// ChangeInSync replaces the in-sync set. Only the primary requests it, and the set
// always contains the primary.
type ChangeInSync struct {
	Map     MapID       `json:"map"`
	Version Version     `json:"version"`
	Epoch   Epoch       `json:"epoch"`
	Primary ReplicaBoot `json:"primary"`
	InSync  []UUID      `json:"in_sync"`
	// Added has the boot of each new replica in the set. It must be the registered one.
	Added  []ReplicaBoot `json:"added,omitempty"`
	Reason string        `json:"reason"`
	// Stamp is the newest stamp of the registry that the primary's node has.
	Stamp Stamp `json:"stamp"`
}

// Stamp is a moment in the history of a registry.
type Stamp struct {
	ID    string `json:"id"`    // random, one for each start of a monitor
	Count uint64 `json:"count"` // rises with every stamp, whatever its id
}
