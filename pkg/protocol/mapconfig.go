package protocol

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
)

// MapConfig is the configuration of a map, as the registry stores it. It is immutable: each change makes a new one
// with a higher version, from a [MapConfig.Clone]. See DESIGN.md, section 3.
type MapConfig struct {
	Map     MapID              `json:"map"`
	Name    string             `json:"name"`
	Version Version            `json:"version"`
	Epoch   Epoch              `json:"epoch"`
	Primary ReplicaIncarnation `json:"primary"`
	// InSync is the in-sync set, which includes the primary. A write is acknowledged only when all these replicas
	// have it on disk, and only they can be promoted.
	InSync []UUID `json:"in_sync"`
	// Addresses has the address at which each replica of InSync was added. A data directory with the same uuid at
	// another address is a copy, and may lack records.
	Addresses map[UUID]string `json:"addresses"`
	// Leaving lists the replicas that the primary must remove from InSync.
	Leaving []UUID `json:"leaving,omitempty"`
	// Down lists the replicas that were down at the last promotion. The new primary requests their removal at
	// once, instead of waiting for a timeout.
	Down []UUID `json:"down,omitempty"`
	// InMaintenance lists the replicas of nodes in maintenance. They may follow, but are not added to InSync.
	InMaintenance []UUID `json:"held_out,omitempty"`
	// ForcedEpoch is the newest epoch that began with an override, 0 for none. A journal that ends in an earlier
	// epoch may have committed records that the override gave up.
	ForcedEpoch Epoch `json:"override_epoch,omitempty"`
	// Members lists the replicas that should have a copy, in sync or not.
	Members []UUID `json:"members"`
	// AsyncStandbys lists the replicas of the cluster's followers. They have a copy, and are not members.
	AsyncStandbys []UUID `json:"followers,omitempty"`
	// Hidden means that a restore has created the map and has not ended. Clients do not find the map by its name.
	Hidden bool `json:"hidden,omitempty"`
	// Placed means that an operator has chosen the primary. The balance does not move such a primary.
	Placed bool `json:"placed,omitempty"`
	// Relieved is when a running primary was last replaced because it answered no new connections, had a full or failed
	// disk, or could not use the virtual address. The time is from the clock of the monitor that decided it.
	Relieved time.Time `json:"relieved,omitzero"`
}

// IsInSync reports whether u is in the in-sync set.
func (c MapConfig) IsInSync(u UUID) bool { return slices.Contains(c.InSync, u) }

// IsMember reports whether u is a member of the map.
func (c MapConfig) IsMember(u UUID) bool { return slices.Contains(c.Members, u) }

// IsLeaving reports whether the primary must remove u from the in-sync set.
func (c MapConfig) IsLeaving(u UUID) bool { return slices.Contains(c.Leaving, u) }

// IsDown reports whether u was down at the last promotion.
func (c MapConfig) IsDown(u UUID) bool { return slices.Contains(c.Down, u) }

// IsInMaintenance reports whether u is kept out of the in-sync set for maintenance.
func (c MapConfig) IsInMaintenance(u UUID) bool { return slices.Contains(c.InMaintenance, u) }

// IsAsync reports whether u is the replica of a follower.
func (c MapConfig) IsAsync(u UUID) bool { return slices.Contains(c.AsyncStandbys, u) }

// IsPassive reports whether u is a follower, and neither in sync nor a member. No write or read waits for it then.
func (c MapConfig) IsPassive(u UUID) bool { return c.IsAsync(u) && !c.IsInSync(u) && !c.IsMember(u) }

// WantsReplica reports whether u should have a copy of the map.
func (c MapConfig) WantsReplica(u UUID) bool { return c.IsMember(u) || c.IsInSync(u) || c.IsAsync(u) }

// MayAdd reports whether u may be added to the in-sync set.
func (c MapConfig) MayAdd(u UUID) bool {
	return c.IsMember(u) && !c.IsLeaving(u) && !c.IsInMaintenance(u)
}

// Upstream returns the replica from which a standby receives records with the topology [Chain]. The standbys that
// are in sync and not leaving form the chain, in the order of their uuids. The first of them, and all other
// standbys, receive from the primary. A chain only saves the primary bandwidth: acknowledgements and promotions
// work as with [Star].
func (c MapConfig) Upstream(standby UUID) UUID {
	inChain := func(u UUID) bool {
		return u != c.Primary.UUID && c.IsInSync(u) && !c.IsLeaving(u)
	}
	if !inChain(standby) {
		return c.Primary.UUID
	}
	var predecessor UUID
	for _, u := range c.InSync {
		if u < standby && u > predecessor && inChain(u) {
			predecessor = u
		}
	}
	return cmp.Or(predecessor, c.Primary.UUID)
}

// CheckVisible returns the error for a client that asks for a hidden map, or nil if the map is not hidden.
func (c MapConfig) CheckVisible() error {
	if c.Hidden {
		return problem.Errorf(problem.NoSuchMap,
			"there is no map %q yet: its restore has not finished. If it was interrupted, run it again", c.Name)
	}
	return nil
}

// CheckPossible refuses a configuration whose epoch or version cannot be valid. See [IsPossible].
func (c MapConfig) CheckPossible(now time.Time) error {
	if IsPossible(c.Epoch, now) && IsPossible(c.Version, now) {
		return nil
	}
	return problem.Errorf(problem.BadRequest,
		"invalid configuration of map %d: epoch %d or version %d is out of range", c.Map, c.Epoch, c.Version)
}

// Clone returns a copy that shares no slice or map with c, and so may be modified.
func (c MapConfig) Clone() MapConfig {
	c.InSync = slices.Clone(c.InSync)
	c.Addresses = maps.Clone(c.Addresses)
	c.Leaving = slices.Clone(c.Leaving)
	c.Down = slices.Clone(c.Down)
	c.InMaintenance = slices.Clone(c.InMaintenance)
	c.Members = slices.Clone(c.Members)
	c.AsyncStandbys = slices.Clone(c.AsyncStandbys)
	return c
}

// A follower is a node that copies every map, and is never added to an in-sync set. So no write waits for it, and
// it can be far away. Only an operator can make it a primary. See DESIGN.md, section 13.
const (
	// AsyncStandbyLevel is the feature level that followers need.
	AsyncStandbyLevel FeatureLevel = 1
	// MaxAsyncStandbys bounds the followers of a cluster. Each primary sends all records to each of them.
	MaxAsyncStandbys = 4
	// AsyncStandbyTimeout is how long a connection to a follower may be silent. Its link may be slow or
	// lose packets, and no client waits for it.
	AsyncStandbyTimeout = 10 * time.Second
	// AsyncHeartbeatInterval is the time between two heartbeats of a passive follower that has no news, and between two
	// confirms on its streams. Its link may be paid by the byte. Several of them fit into AsyncStandbyTimeout.
	AsyncHeartbeatInterval = 2 * time.Second
)

// ChangeInSync is a primary's request to replace the in-sync set of its map. The registry accepts it only if
// Version, Epoch and Primary are those of its configuration.
type ChangeInSync struct {
	Map     MapID              `json:"map"`
	Version Version            `json:"version"`
	Epoch   Epoch              `json:"epoch"`
	Primary ReplicaIncarnation `json:"primary"`
	InSync  []UUID             `json:"in_sync"` // the new set, which must include the primary
	// Added has the boot of each replica that is new in the set. That boot must be the registered one.
	Added  []ReplicaIncarnation `json:"added,omitempty"`
	Reason string               `json:"reason"` // for the cluster's history
	// Generation is the newest stamp that the primary's node has stored. A registry that does not know it is an old
	// copy, and refuses the request.
	Generation Generation `json:"stamp"`
}

// Generation marks a moment in the history of a registry. Nodes store the newest one, so that a registry that was restored
// from an old copy can be detected. registry.Stamps explains how.
type Generation struct {
	ID    string `json:"id"`    // random; each start of a monitor has its own
	Count uint64 `json:"count"` // rises with every stamp, whatever its id
}

// Generations is the history of a registry's stamps, as it is stored and sent to nodes. registry.Stamps interprets it.
type Generations struct {
	// AcceptedUpTo is a count up to which all stamps are accepted. They were dropped from the list, or predate a
	// registry rebuild. Otherwise a node that was unavailable for long would stop all failovers.
	AcceptedUpTo uint64 `json:"before,omitempty"`
	// List contains the last stamp of each run of stamps with the same id, latest last, at most registry.MaxGenerations. An
	// element stands for all counts above that of the element before it.
	List []Generation `json:"list,omitempty"`
}
