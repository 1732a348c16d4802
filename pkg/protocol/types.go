// Package protocol has the words of replication and failover: positions, configurations
// of maps, settings, reports and refusals. The decisions are in three packages below it:
//
//   - replica: may this replica acknowledge a write, serve, follow?
//   - registry: what have the monitors agreed on?
//   - monitor: when does another replica become primary, and which?
//
// None of them does any I/O. The time and all identities are arguments, and each decision
// is returned as a value that the caller carries out. The messages between processes are in
// package wire.
//
// DESIGN.md beside this file describes the whole protocol, with the reason for each
// step. Read it first.
package protocol

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Epoch numbers the promotions of a map, like Raft's term. Zero means that the map
// never had a primary.
type Epoch uint64

// Seq numbers the records of a map's journal from 1, without gaps. Zero is the position
// before the first record.
type Seq uint64

// Version numbers the configurations of a map. It only rises.
type Version uint64

// MapID identifies a map: DefaultMap, or a random number.
type MapID uint64

// UUID identifies a replica by its data directory: 32 lower-case hexadecimal digits.
type UUID string

// Position is the place of a record in a map's history, written "epoch.seq".
type Position struct {
	Epoch Epoch
	Seq   Seq
}

// String returns the position as "epoch.seq".
func (p Position) String() string {
	return strconv.FormatUint(uint64(p.Epoch), 10) + "." + strconv.FormatUint(uint64(p.Seq), 10)
}

// Compare orders positions by epoch, then by seq.
func (p Position) Compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, q.Epoch), cmp.Compare(p.Seq, q.Seq))
}

// MarshalText implements [encoding.TextMarshaler].
func (p Position) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (p *Position) UnmarshalText(b []byte) (err error) {
	*p, err = ParsePosition(string(b))
	return err
}

// ParsePosition reads "epoch.seq".
func ParsePosition(s string) (Position, error) {
	e, q, ok := strings.Cut(s, ".")
	if ok {
		epoch, err1 := strconv.ParseUint(e, 10, 64)
		seq, err2 := strconv.ParseUint(q, 10, 64)
		if err1 == nil && err2 == nil {
			return Position{Epoch(epoch), Seq(seq)}, nil
		}
	}
	return Position{}, fmt.Errorf("position %q is not of the form epoch.seq, for example 3.1042", s)
}

// Boot identifies one start of a node: the count of starts from its data directory, and
// a random part. The random part tells apart two processes that run on copies of one
// directory.
type Boot struct {
	Count uint64
	Nonce string
}

// String returns the boot as "count-nonce".
func (b Boot) String() string { return strconv.FormatUint(b.Count, 10) + "-" + b.Nonce }

// MarshalText implements [encoding.TextMarshaler]. The zero boot is empty text.
func (b Boot) MarshalText() ([]byte, error) {
	if b == (Boot{}) {
		return nil, nil
	}
	return []byte(b.String()), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (b *Boot) UnmarshalText(t []byte) error {
	if len(t) == 0 {
		*b = Boot{}
		return nil
	}
	c, n, ok := strings.Cut(string(t), "-")
	count, err := strconv.ParseUint(c, 10, 64)
	if !ok || err != nil || n == "" {
		return fmt.Errorf("boot %q is not of the form count-nonce, for example 4-91c2f07a", t)
	}
	*b = Boot{count, n}
	return nil
}

// ReplicaBoot is one boot of one replica. An epoch belongs to its primary's
// ReplicaBoot: after a restart the process is not the primary any more.
type ReplicaBoot struct {
	UUID UUID `json:"uuid"`
	Boot Boot `json:"boot"`
}

// Place is the address at which a boot of a replica runs.
type Place struct {
	Boot    Boot
	Address string
}

// Boundary is the seq at which the records of an epoch begin in a journal.
type Boundary struct {
	Epoch Epoch `json:"epoch"`
	First Seq   `json:"first"`
}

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

// MayAdd reports whether u may be added to the in-sync set.
func (r MapConfig) MayAdd(u UUID) bool {
	return r.IsMember(u) && !r.IsLeaving(u) && !r.IsHeldOut(u)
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

// State is the condition of a node, as the APIs and the command line show it.
type State string

// The states of a node.
const (
	StateStarting     State = "starting"
	StateStandby      State = "standby"
	StateCatchingUp   State = "catching-up"
	StatePrimary      State = "primary"
	StatePrimaryAlone State = "primary-alone"
	StateDraining     State = "draining"
	StateFenced       State = "fenced"
	StateSpare        State = "spare"
	StateMaintenance  State = "maintenance"
	StateFollower     State = "follower"
	StateCorrupt      State = "corrupt"
	StateUnreachable  State = "unreachable"
)

// States lists every state, in the order of the documentation.
func States() []State {
	return []State{
		StateStarting, StateStandby, StateCatchingUp, StatePrimary, StatePrimaryAlone,
		StateDraining, StateFenced, StateSpare, StateMaintenance, StateFollower, StateCorrupt, StateUnreachable,
	}
}

// Role is what a replica does in its map, by the newest configuration that it has
// taken.
type Role string

// The roles of a replica.
const (
	RoleNone    Role = "none"    // no configuration yet, or not a member
	RoleStandby Role = "standby" // follows the primary of its configuration
	RolePrimary Role = "primary" // the configuration names this boot as the primary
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

// Every cluster has the map DefaultMap, with the name DefaultMapName. Operators create
// and drop the others. Their ids are random and never used again.
const (
	DefaultMap     MapID = 0
	DefaultMapName       = "default"
	// NoMapID stands for a map that does not exist.
	NoMapID MapID = math.MaxUint64
)

// MaxMaps bounds the maps of a cluster, and MaxDropped the dropped maps that the registry
// remembers.
const (
	MaxMaps    = 1000
	MaxDropped = 1000
)
