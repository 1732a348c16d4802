// Package invalidation lets a node show the proxies on its machine whether a key that they have read is still current.
//
// Each replica has a [Table] in shared memory. It contains no keys or values. Only the node writes it, and the node never
// waits for a proxy. A table has two parts:
//
//   - Slots, to which keys are hashed. A slot is at least the seq of every record that has changed one of its keys at
//     this replica. Slots only rise.
//   - A [State], whose validity promises that every write that is visible anywhere has raised its slots.
//
// A proxy that read a key at some seq may repeat the result if it finds the state valid, and afterwards finds the key's slot
// no higher than that seq. The slot was then no higher when the state was loaded, so at that instant no later write of
// the key was visible anywhere. The validity comes from the read lease, and has the same assumption about clocks. See
// "Cached reads" in PROTOCOL.md for the whole argument.
//
// The package may import pkg/kv, pkg/protocol and pkg/problem.
package invalidation

import (
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// The words of a table. A new layout or hash function needs a new [Path].
const (
	tokenWord = iota
	validUntilWord
	clockWord
	revisionWord
	allKeysWord // a slot that all keys share
	firstSlot

	tableWords = TableBytes / 8
)

// TableBytes is the size of a table's shared memory.
const TableBytes = 512 << 10

// Table is the invalidation table of one replica. It is safe for concurrent use, but calls of [Table.Publish] must not
// overlap. It is detached once it is unreachable, because an explicit close could unmap it under another goroutine.
type Table struct {
	address Address
	words   []atomic.Uint64
}

// State describes a replica as a whole.
type State struct {
	// ValidUntil is the machine's uptime before which every write that is visible anywhere has raised its slots, or 0.
	ValidUntil time.Duration
	// ClockAtBoot is the value that the expiry clock would have had at the uptime 0, in microseconds.
	ClockAtBoot int64
	// Revision is that of the replica's published state.
	Revision kv.Revision
}

// ExpiryClock returns a lower bound on the primary's expiry clock, which is less than one read lease too low. The uptime
// must have been read after s, and be within its validity.
func (s State) ExpiryClock(uptime time.Duration) kv.Instant {
	return kv.Instant((s.ClockAtBoot + uptime.Microseconds()) / 1000)
}

// Create returns a new table for a replica on the named node. Its state is not valid.
func Create(memory SharedMemory, node string) (*Table, error) {
	segment, err := memory.Create()
	if err != nil {
		return nil, err
	}

	t := newTable(segment, Address{Node: node, Segment: segment.ID, Token: rand.Uint64(), Seed: rand.Uint64()})
	t.store(tokenWord, t.address.Token)
	return t, nil
}

// Open attaches the table at a, for reading only. It returns [ErrForeignSegment] if the segment is not that table.
func Open(memory SharedMemory, a Address) (*Table, error) {
	segment, err := memory.Attach(a.Segment)
	if err != nil {
		return nil, err
	}

	if segment.Words[tokenWord].Load() != a.Token {
		segment.Detach()
		return nil, ErrForeignSegment
	}
	return newTable(segment, a), nil
}

func newTable(segment Segment, a Address) *Table {
	t := &Table{address: a, words: segment.Words}
	runtime.AddCleanup(t, func(detach func()) { detach() }, segment.Detach)
	return t
}

// Address returns what [Open] needs.
func (t *Table) Address() Address { return t.address }

// Publish replaces the state.
//
// A reader loads the fields one by one, so it can combine an earlier validity with a later clock and revision. A state that
// is not valid has no clock, and therefore replaces only the validity.
func (t *Table) Publish(s State) {
	if s.ValidUntil != 0 {
		t.store(clockWord, uint64(s.ClockAtBoot))
		t.store(revisionWord, uint64(s.Revision))
	}
	t.store(validUntilWord, uint64(s.ValidUntil))
}

// State returns the state. Its other fields are at least as recent as ValidUntil.
func (t *Table) State() State {
	var s State
	s.ValidUntil = time.Duration(t.load(validUntilWord))
	s.ClockAtBoot = int64(t.load(clockWord))
	s.Revision = kv.Revision(t.load(revisionWord))
	return s
}

// Invalidate records that the record at seq changes key. An empty key stands for all keys.
func (t *Table) Invalidate(key string, seq protocol.Seq) {
	raise(&t.words[t.slotOf(key)], seq)
	runtime.KeepAlive(t)
}

// ChangedAfter reports whether a record after seq may have changed key.
func (t *Table) ChangedAfter(key string, seq protocol.Seq) bool {
	return max(t.load(t.slotOf(key)), t.load(allKeysWord)) > uint64(seq)
}

func (t *Table) slotOf(key string) int {
	if key == "" {
		return allKeysWord
	}

	var hash xxhash.Digest
	hash.ResetWithSeed(t.address.Seed)
	_, _ = hash.WriteString(key) // It cannot fail.
	return firstSlot + int(hash.Sum64()%(tableWords-firstSlot))
}

func (t *Table) load(word int) uint64 {
	value := t.words[word].Load()
	runtime.KeepAlive(t)
	return value
}

// store skips an unchanged value, because writing it would take the cache line from the readers.
func (t *Table) store(word int, value uint64) {
	if t.words[word].Load() != value {
		t.words[word].Store(value)
	}
	runtime.KeepAlive(t)
}

// raise sets word to seq, unless it is higher.
func raise(word *atomic.Uint64, seq protocol.Seq) {
	for {
		old := word.Load()
		if old >= uint64(seq) || word.CompareAndSwap(old, uint64(seq)) {
			return
		}
	}
}

// Reporter passes a replica's changes to a table that is created later, or never. The zero value has no table. It is
// safe for concurrent use.
type Reporter struct {
	highest atomic.Uint64 // of all reported seqs
	table   atomic.Pointer[Table]
}

// Report is like [Table.Invalidate].
func (r *Reporter) Report(key string, seq protocol.Seq) {
	raise(&r.highest, seq) // This comes first, so that a concurrent SetTable either sees it or has stored its table.
	if t := r.table.Load(); t != nil {
		t.Invalidate(key, seq)
	}
}

// SetTable directs all further reports to t. Earlier changes may not have committed yet, so they invalidate all keys.
func (r *Reporter) SetTable(t *Table) {
	r.table.Store(t)
	t.Invalidate("", protocol.Seq(r.highest.Load()))
}

// Table returns the table, or nil.
func (r *Reporter) Table() *Table { return r.table.Load() }
