package store

import (
	"strings"
	"sync/atomic"

	"github.com/tidwall/btree"
)

// This file frees memory that the garbage collector cannot. It changes nothing that a client or another replica can
// observe. There are two passes over a map:
//
//   - Unsharing copies the nodes of the trees. When tidwall/btree 1.8.2 splits a node, both halves keep using its array.
//     After a write has copied one half, the other still retains all that the first once contained. Delete this pass
//     when TestBTree_RetainsReplacedItems fails.
//   - Repacking copies the entries, like Redis' active defragmentation. Go does not move objects, and reuses a gap only
//     for an object of the same size class. The copies fill the gaps of some spans, which empties the others.
//
// A pass over a large map takes seconds, so it proceeds in steps. Writes pay for them in proportion to their size, which
// bounds the waste at any write rate. When the writes stop, the map's owner finishes the pass with [Map.Defragment].

const (
	// visitRatio is how many bytes of the map a pass visits for each byte that is written.
	visitRatio = 8
	// stepInterval is the number of written bytes that make a step worthwhile.
	stepInterval = 32 << 10
	// unshareDivisor is the divisor of the map's size that must be written before another unsharing pass begins.
	unshareDivisor = 32

	// maxStepItems limits the entries, and the nodes of each tree, that a step copies. maxStepBytes limits the entries'
	// size. Such a step takes some tens of milliseconds while repacking, and a few otherwise.
	maxStepItems = 8192
	maxStepBytes = 16 << 20
	// idleStepDivisor shortens the steps of [Map.Defragment], for which a small write may have to wait.
	idleStepDivisor = 8

	// maxRepackedSize is Go's largest size class. A larger entry has its own span, and leaves no gap.
	maxRepackedSize = 32 << 10
)

// defragmenter is the progress of both passes.
type defragmenter struct {
	written          int64 // see [state.WrittenBytes]
	writtenAtStep    int64
	writtenAtUnshare int64 // when the latest unsharing pass began

	unshareFrom float64 // fraction of each tree that the pass has visited; 0 between passes
	repackFrom  string  // next key of the pass
	repacks     uint32  // number of finished repacking passes

	control *repackControl
}

// repackControl is shared by a map and all its views.
type repackControl struct {
	requested atomic.Uint32 // number of passes
	pins      atomic.Int32  // see [ReadView.Pin]
}

// count records that the entry before was replaced with after. One of them may be nil.
func (d *defragmenter) count(before, after *packed) {
	size := 0
	if before != nil {
		size = before.size()
	}
	if after != nil {
		size = max(size, after.size())
	}
	d.written += int64(size + entryOverhead)
}

// WrittenBytes returns the approximate total size of the entries that were added, replaced or deleted since the map was
// created or decoded.
func (s *state) WrittenBytes() int64 { return s.defrag.written }

// Repack requests a pass that moves the map's entries closer together, unless one is in progress.
func (v *ReadView) Repack() { v.defrag.control.requested.Store(v.defrag.repacks + 1) }

// Pin declares that v stays in use until unpin is called, which must happen exactly once. Repacking pauses in the
// meantime, because v would retain the original of every copy.
func (v *ReadView) Pin() (unpin func()) {
	pins := &v.defrag.control.pins
	pins.Add(1)
	return func() { pins.Add(-1) }
}

// IsPinned reports whether any view of the map is pinned, or cached for a paginated read.
func (s *state) IsPinned() bool { return s.defrag.control.pins.Load() > 0 || !s.sources.isEmpty() }

// NeedsDefragmenting reports whether [Map.Defragment] can make progress.
func (s *state) NeedsDefragmenting() bool { return s.needsUnsharing() || s.NeedsRepacking() }

func (s *state) needsUnsharing() bool {
	d := &s.defrag
	return d.unshareFrom > 0 || d.written-d.writtenAtUnshare >= max(stepInterval, s.bytes/unshareDivisor)
}

// NeedsRepacking reports whether a repacking pass is in progress and not paused.
//
// The cached states of finished reads do not pause it, or a listing every few seconds would keep it from ever running.
// They retain the originals until they time out or are released as an [OldState].
func (s *state) NeedsRepacking() bool {
	control := s.defrag.control
	return control.requested.Load() > s.defrag.repacks && control.pins.Load() == 0 && !s.sources.isReading()
}

// Defragment takes one step of a few milliseconds. It frees memory only once the map's earlier views are dropped.
func (m *Map) Defragment() { m.defragment(maxStepBytes/idleStepDivisor, maxStepItems/idleStepDivisor) }

// DefragmentAfterWrites takes the step that the writes since the previous one have paid for. [Map.ReadView] calls
// it, so an owner that takes its views under a lock should call it before locking.
func (m *Map) DefragmentAfterWrites() {
	if written := m.defrag.written - m.defrag.writtenAtStep; written >= stepInterval {
		m.defragment(visitRatio*written, maxStepItems)
	}
}

// defragment advances each pass over the given bytes of the map, but copies at most maxItems from each tree.
func (m *Map) defragment(bytes int64, maxItems int) {
	m.defrag.writtenAtStep = m.defrag.written

	if m.needsUnsharing() {
		byBytes := float64(bytes) / float64(max(1, m.bytes))
		byNodes := float64(maxItems*minNodeItems) / float64(max(1, m.Len()))
		m.unshare(min(byBytes, byNodes))
	}
	if m.NeedsRepacking() {
		m.repack(min(bytes, maxStepBytes), maxItems)
	}
}

// unshare copies the next fraction of each tree that points to values.
func (m *Map) unshare(fraction float64) {
	d := &m.defrag
	if d.unshareFrom == 0 {
		d.writtenAtUnshare = d.written
	}

	from, to := d.unshareFrom, min(1, d.unshareFrom+fraction)
	copyNodes(m.tree, from, to)
	copyNodes(m.deadlines.tree, from, to)
	for i := range m.caches {
		copyNodes(m.caches[i].keys, from, to)
	}

	d.unshareFrom = to
	if to == 1 {
		d.unshareFrom = 0
	}
}

// minNodeItems is the least number of items in a tree's node, other than its root.
const minNodeItems = degree - 1

// copyNodes copies the nodes between two fractions of tree, which may be nil. It relies on copy-on-write, and so skips
// those that were modified since the last view.
func copyNodes[T any](tree *btree.BTreeG[T], from, to float64) {
	if tree == nil {
		return
	}

	n := float64(tree.Len())
	for i := int(from * n); i < int(to*n); i += minNodeItems {
		tree.GetAtMut(i)
	}
}

// repack copies the next entries, up to the given size and number.
func (m *Map) repack(bytes int64, maxItems int) {
	var visited []*packed
	next := ""
	m.tree.Ascend(packedKey(m.defrag.repackFrom), func(p *packed) bool {
		if bytes <= 0 || len(visited) == maxItems {
			next = strings.Clone(p.key()) // The clone does not pin the value.
			return false
		}
		visited = append(visited, p)
		bytes -= int64(p.size() + entryOverhead)
		return true
	})

	for _, p := range visited {
		// The history points to recent entries, so their copies would only add to them.
		if p.size() < maxRepackedSize && p.mod() < m.history.from {
			m.move(p)
		}
	}

	m.defrag.repackFrom = next
	if next == "" {
		m.defrag.repacks++
	}
}

// move replaces an entry with a copy. That does not count as a write, or one pass would cause the next.
func (m *Map) move(p *packed) {
	e := p.unpack()
	moved := pack(&e, p.deadline())
	m.tree.Set(moved)
	m.reindex(e.Key, p, moved)
	m.replacedBytes += EntryBytes(&e)
}
