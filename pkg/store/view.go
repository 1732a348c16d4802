package store

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// ReadView is the state of a map after one record. It is immutable, so any number of goroutines can read it without a
// lock.
//
// Readers must see only committed writes, while the primary already evaluates later ones. A lock around a single
// state could not offer that, and a slow reader would stop all writes. A full copy for each batch would take too
// long. So a view shares its memory with the [Map], and taking one costs the same for a map of any size. The
// invariant is that the Map never writes to memory that a view can read. Each part of the state ensures this in one
// of four ways:
//   - B-trees (entries, leases, sessions, runs of the history, deletions) are copy-on-write. After Copy, both trees
//     copy a node before they first change it.
//   - The answers within a session are copied on write in the same way. See [owner].
//   - The tail of the history, the list of forks and the starts of leases are slices that only grow. A view has its
//     own length, and does not see what is appended later.
//   - Entries, answers, runs, the profile and the stage never change. The Map replaces them.
//
// Three caches are shared and do change. Each has its own mutex, which only readers take: [pageSources],
// [baseEntries], and the unpacked parts of a [Run].
//
// A B-tree's Copy also writes to the original, to mark its nodes as shared. That is fine in [Map.ReadView], which the
// owner of the Map calls. In [ReadView.Map] it would be a data race, so that method uses [copyOf].
//
// A view keeps alive all entries that were replaced since it was taken. Do not hold one for longer than needed.
type ReadView struct {
	state
	tail Run // history.tail as a run, so that watchers can treat all changes alike
}

// ReadView returns an immutable view of the present state.
func (m *Map) ReadView() *ReadView {
	return viewOf(m.clone())
}

func viewOf(s state) *ReadView {
	v := &ReadView{state: s}
	v.tail.changes = s.history.tail
	return v
}

// clone returns a copy of the state that can be changed independently, also by another goroutine. It writes to s, so
// only the owner of s may call it.
func (s *state) clone() state {
	c := *s
	c.tree, c.dedup, c.leases, c.history = s.tree.Copy(), s.dedup.clone(), s.leases.clone(), s.history.clone()
	return c
}

// Map returns a map that continues from this state. limit is as for [Map.LimitBytes]. Several goroutines may call Map
// at the same time.
func (v *ReadView) Map(limit int64) *Map {
	s := v.state
	s.content = s.copy()
	s.dedup.owner = new(owner)
	s.dedup.sessions = copyOf(s.dedup.sessions)
	s.dedup.keys.byHash = copyOf(s.dedup.keys.byHash)
	s.dedup.keys.bySeq = copyOf(s.dedup.keys.bySeq)
	s.dedup.costs.byClient = copyOf(s.dedup.costs.byClient)
	s.history.runs = copyOf(s.history.runs)
	s.history.tombstones = s.history.tombstones.copyWith(copyOfEntries)
	s.history.tail = slices.Clip(s.history.tail)
	s.clock.starts, s.forks = slices.Clip(s.clock.starts), slices.Clip(s.forks)
	return &Map{state: s, maxBytes: limit}
}

// copy returns a changeable copy of c. The original must never change again.
func (c content) copy() content {
	return content{copyOfEntries(c.tree), c.bytes, leases{copyOf(c.leases.byID), copyOf(c.leases.keys), c.leases.unrenewed}}
}

// copyOfEntries is [copyOf] for a tree of entries, which must not be nil.
func copyOfEntries(tree *entries) *entries {
	shared := *tree
	return shared.Copy()
}

// copyOf returns a changeable copy of a tree that never changes again, or nil for nil. Unlike the tree's method Copy,
// it does not write to the original, which other goroutines may be reading.
func copyOf[K cmp.Ordered, V any](tree *btree.Map[K, V]) *btree.Map[K, V] {
	if tree == nil {
		return nil
	}
	shared := *tree
	return shared.Copy()
}

// Header returns the header for answers from this state, without the node's name.
func (v *ReadView) Header() kv.Header { return kv.Header{Revision: v.revision, Seq: v.position.Seq} }

// Get returns the entry of a key, and whether the key exists.
func (v *ReadView) Get(key string) (*kv.Entry, bool) {
	p, ok := v.get(key)
	return p.entry(), ok
}

// Read executes a transaction that cannot write. It refuses one that can, and one that returns more than [MaxRead].
func (v MeteredReadView) Read(t *kv.Txn) (kv.Outcome, error) {
	if t.Writes() {
		return kv.Outcome{}, problem.Errorf(problem.BadRequest, "write transaction was sent as a read")
	}
	t, err := v.resolve(t, v.meter)
	if err == nil {
		err = v.checkReads(t)
	}
	if err != nil {
		return kv.Outcome{}, err
	}
	exec := executor{state: &v.state, meter: v.meter}
	out := exec.txn(t)
	if err := v.meter.Err(); err != nil {
		return kv.Outcome{}, err
	}
	return out, nil
}

// maxPageEntries is the most entries that fit into a page.
const maxPageEntries = kv.PageBytes / kv.EntryCost

// Range returns one page of a range, at the view's revision or at the earlier one in r.At. The caller must have
// checked r, and must have chosen a view that satisfies its level.
func (v MeteredReadView) Range(r *kv.RangeRequest) (*kv.RangeResult, error) {
	out := &kv.RangeResult{Header: v.Header()}
	if r.Source == kv.FromStage {
		v.stage.page(r, out, v.meter)
		if err := v.meter.Err(); err != nil {
			return nil, err
		}
		return out, nil
	}
	source := &pageSource{
		revision:      v.revision,
		entries:       treeReader{v.tree},
		leases:        v.leases,
		bytes:         v.bytes,
		replacedBytes: v.replacedBytes,
	}
	if r.At != 0 && r.At != v.revision {
		source = v.sources.take(r)
		if source == nil {
			if err := v.checkRevision(r.At); err != nil {
				return nil, err
			}
			source = &pageSource{
				revision:      r.At,
				exclusive:     true,
				bytes:         v.bytes + v.history.bytes,
				replacedBytes: v.replacedBytes,
			}
			limit := min(cmp.Or(r.Limit, maxPageEntries), maxPageEntries)
			source.entries, out.Count = v.readAt(r.At, r.Key, r.End, limit)
		}
	}
	full, err := source.read(out, r, v.meter)
	if err != nil {
		return nil, err
	}
	if !out.More {
		out.Count = len(out.Entries)
		return out, nil
	}
	if p, ok := source.entries.(treeReader); ok {
		out.Count = count(p.tree, r.Key, r.End)
	}
	if full {
		v.sources.keep(source, kv.After(out.Entries[len(out.Entries)-1].Key), r.End)
	}
	view := v.ReadView // The meter belongs to this page alone.
	out.SetPageReader(r, func(_ context.Context, next *kv.RangeRequest) (*kv.RangeResult, error) { return view.Range(next) })
	return out, nil
}

// fillPage sets out.Entries and out.More. It reports whether the size of the page ended it, so that the client will
// ask for another page.
func fillPage(out *kv.RangeResult, r *kv.RangeRequest, from ascender, meter *Meter) (full bool) {
	size := 0
	from.ascend(r.Key, r.End, func(p *packed) bool {
		e := p.entry()
		size += e.Size()
		full = len(out.Entries) > 0 && size > kv.PageBytes
		out.More = full || (r.Limit > 0 && len(out.Entries) == r.Limit)
		if out.More {
			return false
		}
		out.Entries = append(out.Entries, e)
		return meter.Pace(itemSteps)
	})
	return full
}

// ascender is an ordered set of entries. Its method behaves like the function [ascend].
type ascender interface {
	ascend(key, end string, fn func(*packed) bool)
}

// treeReader is the [ascender] for the present entries of a view.
type treeReader struct{ tree *entries }

func (t treeReader) ascend(key, end string, fn func(*packed) bool) { ascend(t.tree, key, end, fn) }

const (
	// minSourceBytes is how much memory the sources may keep alive, however small the map is.
	minSourceBytes = 16 << 20
	// sourceIdleTimeout is how long a source is kept after the last page was read from it.
	sourceIdleTimeout = 10 * time.Second
	// maxSources bounds the sources of a map.
	maxSources = 1000
)

// pageSource is the state at one revision, from which the pages of a long answer are read.
type pageSource struct {
	revision kv.Revision
	entries  ascender
	leases   leases // empty in an exclusive source, whose reader has the leases

	// An exclusive source reads from the history with an [undoReader], which has a position. So it serves only the
	// request for the range from next up to end. Any number of readers can use other sources at the same time.
	exclusive bool
	next, end string

	bytes         int64 // the memory of the state
	undoBytes     int64 // the memory of the undoReader, which no other source shares
	replacedBytes int64 // state.replacedBytes of the view from which the source was made
	lastUsed      time.Time
}

// read fills out with a page and its details, and reports what [fillPage] does. After an error, an exclusive source
// must not be used again.
func (p *pageSource) read(out *kv.RangeResult, r *kv.RangeRequest, meter *Meter) (full bool, err error) {
	if u, ok := p.entries.(*undoReader); ok {
		u.meter = meter
		defer func() { u.meter = nil }() // The source outlives the request.
	}
	full = fillPage(out, r, p.entries, meter)
	if r.Source == kv.ForBackup {
		out.Details = new(kv.Details)
		out.Details.TTLs, err = p.ttls(out.Entries)
	}
	return full, cmp.Or(meter.Err(), err)
}

// ttls returns the full time of the lease of each entry, or 0 for an entry without one. It fails if a time is not
// known: with a guessed one, the key would end too early or too late after a restore.
func (p *pageSource) ttls(entries []*kv.Entry) ([]time.Duration, error) {
	ttl := p.leases.ttl
	if u, ok := p.entries.(*undoReader); ok {
		ttl = u.ttl
	}
	all := make([]time.Duration, len(entries))
	for i, e := range entries {
		if e.Lease == 0 {
			continue
		}
		all[i] = ttl(e.Lease)
		if all[i] == 0 {
			return nil, problem.Errorf(problem.Compacted,
				"TTL of key %s at revision %s is unavailable on this replica: retry the backup",
				kv.Quote(e.Key), p.revision)
		}
	}
	return all, nil
}

// pageSources keeps the states from which long answers are being read.
//
// All pages of an answer show the revision of the first one, but each page is a request of its own and meets a newer
// view. Without this cache, each page would have to undo all changes since that revision, and a compaction would end
// the answer. The sources together may keep about twice the size of the map alive. Beyond that the oldest are
// dropped, and their further pages are read from the history. See section 5 of pkg/kv/DESIGN.md.
type pageSources struct {
	mu    sync.Mutex    // guards list and timer, and next, end, undoBytes and lastUsed of each listed source
	list  []*pageSource // the oldest state first
	timer *time.Timer   // runs dropIdle; nil while list is empty
	// reduction is how much less than minSourceBytes the sources of a small map may keep alive.
	reduction atomic.Int64
}

// LimitSourceBytes lowers what long reads may keep alive of a small map, if n is below the usual 16 MiB. It applies to
// all views of the map.
func (v *ReadView) LimitSourceBytes(n int64) { v.sources.reduction.Store(max(0, minSourceBytes-n)) }

// take returns the source for a further page of an answer, or nil. It removes an exclusive source from the list, so
// that no other goroutine can use it.
func (p *pageSources) take(r *kv.RangeRequest) *pageSource {
	if r.Node == "" {
		return nil // a first page must fail if its revision is compacted, even if a source still has it
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.IndexFunc(p.list, func(source *pageSource) bool {
		return source.revision == r.At && (!source.exclusive || (source.next == r.Key && source.end == r.End))
	})
	if i < 0 {
		return nil
	}
	source := p.list[i]
	if source.exclusive {
		p.list = slices.Delete(p.list, i, i+1)
	}
	return source
}

// keep stores a source from which a page was just read. The next page will ask for the range from next up to end.
func (p *pageSources) keep(source *pageSource, next, end string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.list = slices.DeleteFunc(p.list, func(old *pageSource) bool {
		return !source.exclusive && !old.exclusive && old.revision == source.revision
	})
	at := len(p.list)
	for at > 0 && p.list[at-1].replacedBytes > source.replacedBytes {
		at--
	}
	p.list = slices.Insert(p.list, at, source)
	source.next, source.end, source.lastUsed = next, end, time.Now()
	if u, ok := source.entries.(*undoReader); ok {
		source.undoBytes = u.bytes()
	}
	p.trim()
	if p.timer == nil {
		p.timer = time.AfterFunc(sourceIdleTimeout, p.dropIdle)
	}
}

// trim drops the oldest sources until the rest are within the bounds for memory and number. The caller holds mu.
func (p *pageSources) trim() {
	latest := p.list[len(p.list)-1]
	kept, newer := latest.bytes+latest.undoBytes, latest.replacedBytes
	for i := len(p.list) - 2; i >= 0; i-- {
		old := p.list[i]
		// An older state shares with the next newer one all entries but those that were replaced between the two.
		kept += min(old.bytes, newer-old.replacedBytes) + old.undoBytes
		newer = old.replacedBytes
		if kept > max(minSourceBytes-p.reduction.Load(), 2*latest.bytes) || len(p.list)-i > maxSources {
			p.list = slices.Delete(p.list, 0, i+1)
			return
		}
	}
}

// dropIdle drops the sources that were not used for sourceIdleTimeout. It runs on the timer's goroutine.
func (p *pageSources) dropIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.list = slices.DeleteFunc(p.list, func(source *pageSource) bool {
		return time.Since(source.lastUsed) >= sourceIdleTimeout
	})
	p.timer = nil
	if len(p.list) > 0 {
		p.timer = time.AfterFunc(sourceIdleTimeout/2, p.dropIdle)
	}
}
