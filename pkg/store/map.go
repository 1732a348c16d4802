// Package store holds one map in memory. It evaluates transactions, applies records, and provides immutable views for
// reads and watches. It uses no disk and no network. pkg/kv/DESIGN.md describes the data model.
//
// A [Map] is the state machine that is replicated, and belongs to one goroutine. The primary calls [Map.Execute],
// which evaluates a transaction, applies it, and returns the payload of its record. A standby, or a node that replays
// its journal, passes that payload to [Map.ApplyTxn] and reaches the same state. After each batch the owner takes a
// [ReadView], which any number of goroutines can read.
//
// Read map.go and view.go first. The other files have one subject each:
//   - evaluate.go: how the primary turns a transaction into a record
//   - apply.go: how every replica applies a record
//   - meter.go: the cost of a request, and its bound
//   - dedup.go: the stored answers, which make a repeated transaction apply only once
//   - dedup_budget.go: the bound on their memory, and the share of each client
//   - history.go and watch.go: earlier revisions, compactions and watches
//   - fork.go: the jump of the revision after a forced takeover
//   - lease.go, profile.go and stage.go: leases, read-only keys and restores
//   - leaseclock.go: the records by which the time of a lease goes on in the next epoch
//   - room.go: the limit that all maps of a node share
//   - snapshot.go: the whole state as a stream of bytes
//   - entries.go: the layout of entries in memory
package store

import (
	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// Map is the changeable state of one map. It is not safe for concurrent use. A change of the Map does not affect the
// views that were taken from it.
type Map struct {
	state
	// The limits are settings of the node, and not replicated. Only [Map.Execute] uses them.
	maxBytes          int64       // see [Map.LimitBytes]
	maxTombstoneBytes int         // see [Map.LimitTombstoneBytes]
	quota             Quota       // see [Map.SetQuota]
	dedupBudget       DedupBudget // see [Map.LimitDedupCache]
}

// state is what a [Map] and a [ReadView] have in common. Its exported methods are methods of both.
type state struct {
	content
	stage    *stage // nil unless a restore is under way
	revision kv.Revision
	restored kv.Revision // the revision at which the map continued after the last restore
	forks    []fork      // the newest forced takeovers, the oldest first
	position protocol.Position
	time     int64 // see [state.MapTime]
	profile  *Profile
	dedup    dedupCache
	history  history
	clock    recordedClock

	// The fields below serve reads in pages. They are local to this process, and in no snapshot.

	// replacedBytes adds up the entries that were replaced or deleted, and the tree nodes that changes may have copied.
	// Its difference between two states estimates the memory that only the older state keeps alive.
	replacedBytes int64
	sources       *pageSources // one for the map and all its views
}

// content has the keys and leases of a map: the part of the state that a restore exchanges.
type content struct {
	tree   *entries
	bytes  int64 // see [state.Bytes]
	leases leases
}

// NewMap returns an empty map.
func NewMap() *Map {
	return &Map{state: state{
		content:  content{tree: newEntries()},
		revision: kv.Empty,
		dedup:    newDedupCache(),
		history:  history{from: kv.Empty, base: new(baseEntries)},
		sources:  new(pageSources),
	}}
}

// LimitBytes makes the map refuse transactions that would raise Bytes above n. 0 means
// no limit. A map that is already above the limit accepts transactions that do not
// enlarge it.
func (m *Map) LimitBytes(n int64) { m.maxBytes = n }

// LimitTombstoneBytes sets how many bytes later compactions may use to remember which keys were deleted. n is at most
// [MaxTombstoneBytes]. [Map.Execute] writes n into the record of a compaction, so all replicas keep the same deletions.
func (m *Map) LimitTombstoneBytes(n int) { m.maxTombstoneBytes = n }

// Len returns the number of keys.
func (s *state) Len() int { return s.tree.Len() }

// Bytes returns the memory of the present entries: keys, values, and a fixed overhead for each. It excludes the
// history.
func (s *state) Bytes() int64 { return s.bytes }

// Revision returns the revision of the map.
func (s *state) Revision() kv.Revision { return s.revision }

// Position returns the position of the last applied record, zero if there is none.
func (s *state) Position() protocol.Position { return s.position }

// MapTime returns the map's time at the last transaction, in Unix nanoseconds, or 0 if there was none. The primary
// writes this time into each record, so it is the same at all replicas. It never goes back.
func (s *state) MapTime() int64 { return s.time }

// Profile returns the profile of the map, or nil.
func (s *state) Profile() *Profile { return s.profile }

// RequestIDCounts returns the number of sessions and of clients' keys for which answers are
// stored.
func (s *state) RequestIDCounts() (sessions, keys int) {
	return s.dedup.sessionCount(), s.dedup.keys.len()
}

// put sets a key at revision at. It changes only the tree: the caller must pass the result to [Map.track].
func (s *state) put(op *kv.Op, at kv.Revision) change {
	e := kv.Entry{Key: op.Key, Value: op.Value, Create: at, Mod: at, Version: 1, Lease: op.Lease}
	var hint btree.PathHint // lets SetHint reuse the path that GetHint found
	before, exists := s.tree.GetHint(packedKey(op.Key), &hint)
	if exists {
		old := before.unpack()
		e.Create, e.Version = old.Create, old.Version+1
		s.bytes -= sizeOf(&old)
		s.replacedBytes += sizeOf(&old)
	}
	s.replacedBytes += nodeSize
	after := pack(&e)
	s.tree.SetHint(after, &hint)
	s.bytes += sizeOf(&e)
	return change{after, before, s.leases.ttlOf(before)}
}

// remove deletes an existing entry from the tree. Passing the same hint for neighbouring keys saves searches.
func (s *state) remove(p *packed, hint *btree.PathHint) {
	s.tree.DeleteHint(p, hint)
	e := p.unpack()
	s.bytes -= sizeOf(&e)
	s.replacedBytes += sizeOf(&e) + nodeSize
}

// get returns the entry of a key.
func (s *state) get(key string) (*packed, bool) { return s.tree.Get(packedKey(key)) }

// ascend calls fn with the entries from key up to end in order, until fn returns false.
func (s *state) ascend(key, end string, fn func(*packed) bool) { ascend(s.tree, key, end, fn) }
