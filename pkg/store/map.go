// Package store holds a map in memory. It evaluates transactions, applies records, and
// provides immutable views for reads.
//
// Besides the entries, it stores the answers to transactions, so that each is applied
// only once. These answers are part of the replicated state: the same records produce
// them at every replica, and snapshots include them.
//
// A [Map] belongs to one goroutine. After each batch that goroutine takes a [View].
// This is cheap for maps of any size: both share a B-tree, and the Map copies a node
// before it changes it.
package store

import (
	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// Map is a map in memory. It is not safe for concurrent use. Its views are
// independent of it.
type Map struct {
	state
	limit     int64 // in bytes; 0: none
	deletions int   // how much of them a compaction keeps, in bytes
}

// state is the common part of a Map and its views.
type state struct {
	content
	stage    *stage // nil: no restore is under way
	revision kv.Revision
	restored kv.Revision // at which the last restore went on
	forked   []fork
	position protocol.Position
	time     int64
	profile  *Profile
	ids      idTable
	past     past
	replaced int64    // bytes of all entries that were replaced or deleted here, and of the nodes that changes have copied
	sources  *sources // of all views
}

// content is what a restore exchanges.
type content struct {
	tree   *entries
	bytes  int64
	leases leases
}

// NewMap returns an empty map.
func NewMap() *Map {
	return &Map{state: state{
		content: content{tree: newEntries()}, revision: kv.Empty, ids: newIDTable(), past: past{from: kv.Empty, origins: new(origins)}, sources: new(sources),
	}}
}

// LimitBytes makes the map refuse transactions that would raise Bytes above n. 0 means
// no limit. A map that is already above the limit accepts transactions that do not
// enlarge it.
func (m *Map) LimitBytes(n int64) { m.limit = n }

// KeepDeletions has compactions keep so many bytes of deletions, at most [MaxDeletions].
func (m *Map) KeepDeletions(n int) { m.deletions = n }

// Len returns the number of keys.
func (s *state) Len() int { return s.tree.Len() }

// Bytes returns the memory of the entries: keys, values, and a fixed overhead for each.
func (s *state) Bytes() int64 { return s.bytes }

// Revision returns the revision of the map.
func (s *state) Revision() kv.Revision { return s.revision }

// Position returns the position of the last applied record, zero if there is none.
func (s *state) Position() protocol.Position { return s.position }

// MapTime returns the map's time at the last transaction, in Unix nanoseconds; 0 if
// there was none. It never goes back.
func (s *state) MapTime() int64 { return s.time }

// Profile returns the profile of the map, or nil.
func (s *state) Profile() *Profile { return s.profile }

// Remembered returns the number of sessions and of clients' keys for which answers are
// stored. The limits are [MaxSessions] and [MaxKeys].
func (s *state) Remembered() (sessions, keys int) {
	return s.ids.sessionCount(), s.ids.keys.len()
}

// put sets a key.
func (s *state) put(op *kv.Op, at kv.Revision) change {
	e := kv.Entry{Key: op.Key, Value: op.Value, Create: at, Mod: at, Version: 1, Lease: op.Lease}
	var place btree.PathHint // the second search takes the way of the first
	before, there := s.tree.GetHint(packedKey(op.Key), &place)
	if there {
		old := before.unpack()
		e.Create, e.Version = old.Create, old.Version+1
		s.bytes -= sizeOf(&old)
		s.replaced += sizeOf(&old)
	}
	s.replaced += nodeSize
	now := pack(&e)
	s.tree.SetHint(now, &place)
	s.bytes += sizeOf(&e)
	return change{now, before}
}

// remove deletes an existing key. place is where the last one was.
func (s *state) remove(p *packed, place *btree.PathHint) {
	s.tree.DeleteHint(p, place)
	e := p.unpack()
	s.bytes -= sizeOf(&e)
	s.replaced += sizeOf(&e) + nodeSize
}

// get returns the entry of a key.
func (s *state) get(key string) (*packed, bool) { return s.tree.Get(packedKey(key)) }

// ascend calls fn with the entries from key up to end in order, until fn returns false.
func (s *state) ascend(key, end string, fn func(*packed) bool) { ascend(s.tree, key, end, fn) }
