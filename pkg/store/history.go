package store

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"sync"
	"time"
	"weak"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// HistoryRetention is how long a primary keeps changes for reads and watches before it compacts them. It compacts earlier
// if they take too much memory.
const HistoryRetention = 10 * time.Minute

// history has the changes since the last compaction, in the order of their revisions.
//
// Clients read earlier revisions and watch from them, also at another replica after a failover. The obvious way is to
// keep a [ReadView] for each revision. But then every write would copy a path of tree nodes and keep it alive, and a
// watch would have to compare trees to find its events. Several versions of each key in the tree, as in etcd, would
// make reads of the present skip old versions and deleted keys. So the tree has only the present, and the history is
// a log beside it. A change is two pointers to immutable entries: the key's entry before and after. A watch reads the
// log forwards. A read of an earlier revision takes the present tree and undoes the later changes: see [undoReader].
//
// The invariants are:
//   - The log has every change after revision from. So the state at from, and at each later revision, can be
//     computed.
//   - A compaction also keeps the changes of revision from itself, so that a watch can begin with them.
//   - The log is a sequence of immutable runs, followed by a tail that still grows. A revision is never split between
//     two of them.
//   - Only records change the history, a compaction is a record, and snapshots include the history. So all replicas
//     have the same changes at the same position.
//
// The history has no lock. Only the goroutine that owns the [Map] changes it, and each view has its own copy of this
// struct, made by [history.clone]. The copies share the tree of runs, which is copy-on-write, and the array of the
// tail. The Map appends to that array only beyond the length that any view has. A compaction copies what it keeps of
// a run or of the tail, and never changes them in place. A single slice for the whole log would be simpler, but each
// compaction would have to copy all of it to free any memory. The mutexes in [Run] and [baseEntries] guard only
// caches that readers fill.
//
// A watch of a quiet range may resume from before the history, if nothing in its range has changed. [tombstones] keeps
// what is needed to prove that. See section 5 of pkg/kv/DESIGN.md.
type history struct {
	from     kv.Revision                   // the first revision that can be read
	runs     *btree.Map[kv.Revision, *Run] // by their first revision; nil until there is one
	tail     []change                      // the changes after the last run
	tailSize footprint
	bytes    int64 // the memory of all changes, in the runs and the tail
	latest   int64 // the part of bytes that belongs to the newest revision

	// clientFrom is the revision of the last compaction that a client asked for. As in etcd, no new watch can begin
	// before it, even if its range has not changed.
	clientFrom kv.Revision
	tombstones tombstones   // the deletions that compactions have dropped from the log
	base       *baseEntries // a cache for [ReadView.Resume]; replaced whenever from changes
}

// change is one write or deletion of a key.
type change struct {
	after  *packed // for a deletion, an entry with only the key and the revision
	before *packed // nil if the key did not exist
	// beforeTTL is the full time of the lease that the entry before had. A backup of an earlier revision needs it, and
	// the lease may have ended since. It is 0 without a lease, and in a change that was loaded from a snapshot.
	beforeTTL time.Duration
}

// changeCost is the memory of a change besides the entries, in bytes.
const changeCost = 24

func (c change) revision() kv.Revision { return c.after.mod() }

// unpack returns both entries. before is the zero entry if the key did not exist.
func (c change) unpack() (after, before kv.Entry) {
	if c.before != nil {
		before = c.before.unpack()
	}
	return c.after.unpack(), before
}

// changesAfter returns the suffix of changes whose revisions are above at.
func changesAfter(changes []change, at kv.Revision) []change {
	return changes[sort.Search(len(changes), func(i int) bool { return changes[i].revision() > at }):]
}

// A tail with runChanges changes, or runBytes of memory, becomes a run when the next revision begins. The second bound
// keeps runs of large values short, because RevisionToFree counts whole runs.
const (
	runChanges = 64
	runBytes   = 1 << 20
)

// Run is a stretch of the history: all changes of some consecutive revisions. The changes are immutable, and its
// methods may be called concurrently.
type Run struct {
	changes []change // never empty in a run of the history
	size    footprint

	// The fields below are caches for watchers, which watch.go fills on demand.

	once  sync.Once // sets parts
	parts []*part

	mu    sync.Mutex // guards prior
	prior weak.Pointer[priorEntries]
}

// last returns the newest revision of the run.
func (r *Run) last() kv.Revision { return r.changes[len(r.changes)-1].revision() }

// footprint is the memory that some changes keep alive, in bytes.
type footprint struct {
	total       int64
	deletedKeys int64 // the part of total that [tombstones] keeps after a compaction
}

func footprintOf(changes []change) (size footprint) {
	for _, c := range changes {
		after, before := c.unpack()
		size.add(&after, &before)
	}
	return size
}

// add counts one change, and returns its memory. The entry after a write does not count: it counts for the map, or
// for the next change of its key.
func (f *footprint) add(after, before *kv.Entry) int64 {
	n := int64(changeCost)
	if before.Key != "" {
		n += sizeOf(before)
	}
	if after.Deleted() {
		n += sizeOf(after)
		f.deletedKeys += sizeOf(after)
	}
	f.total += n
	return n
}

func (f footprint) minus(o footprint) footprint {
	return footprint{f.total - o.total, f.deletedKeys - o.deletedKeys}
}

// clone returns a copy that can be changed independently. Only the owner of h may call it.
func (h *history) clone() history {
	c := *h
	c.tail = slices.Clip(h.tail) // only the original may append in place
	if h.runs != nil {
		c.runs = h.runs.Copy()
	}
	c.tombstones = h.tombstones.copyWith((*entries).Copy)
	return c
}

// reserve prepares the tail for n changes of revision at. If the tail is long enough and ends with an earlier
// revision, it first becomes a run.
func (h *history) reserve(at kv.Revision, n int) {
	begins := len(h.tail) > 0 && h.tail[len(h.tail)-1].revision() < at
	if begins {
		h.latest = 0
	}
	if begins && (len(h.tail) >= runChanges || h.tailSize.total >= runBytes) {
		if h.runs == nil {
			h.runs = btree.NewMap[kv.Revision, *Run](degree)
		}
		h.runs.Set(h.tail[0].revision(), &Run{changes: slices.Clip(h.tail), size: h.tailSize})
		h.tail, h.tailSize = nil, footprint{}
	}
	if h.tail == nil {
		h.tail = make([]change, 0, max(n, runChanges))
	} else if n > runChanges {
		h.tail = slices.Grow(h.tail, n)
	}
}

// add appends a change, after a call of reserve for its revision. after and before are its unpacked entries.
func (h *history) add(c change, after, before *kv.Entry) {
	h.tail = append(h.tail, c)
	n := h.tailSize.add(after, before)
	h.bytes += n
	h.latest += n
}

// compact drops the changes before revision op.At. The state at op.At can still be read, and a watch can begin with
// its changes. The rest of a partly dropped run or tail is copied: a subslice would keep the dropped entries alive.
func (h *history) compact(op *kv.Op) {
	at := op.At
	h.from, h.base = at, new(baseEntries)
	if !op.Auto {
		h.clientFrom = at
	}
	var dropped [][]change
	var freed footprint
	drop := func(changes []change, size footprint) {
		dropped = append(dropped, changes)
		freed.total += size.total
		freed.deletedKeys += size.deletedKeys
	}
	allDropped := true // no run so far has a change to keep
	for allDropped && h.runs != nil && h.runs.Len() > 0 {
		first, r, _ := h.runs.Min()
		if first >= at {
			allDropped = false
			break
		}
		h.runs.Delete(first)
		kept := changesAfter(r.changes, at-1)
		allDropped = len(kept) == 0
		if allDropped {
			drop(r.changes, r.size)
			continue
		}
		trimmed := r.changes[:len(r.changes)-len(kept)]
		size := footprintOf(trimmed)
		drop(trimmed, size)
		h.runs.Set(kept[0].revision(), &Run{changes: slices.Clone(kept), size: r.size.minus(size)})
	}
	if allDropped {
		kept := changesAfter(h.tail, at-1)
		trimmed := h.tail[:len(h.tail)-len(kept)]
		size := footprintOf(trimmed)
		drop(trimmed, size)
		h.tail, h.tailSize = append([]change(nil), kept...), h.tailSize.minus(size)
	}
	h.bytes -= freed.total
	h.tombstones.addCompacted(dropped, freed.deletedKeys, at, int64(op.Limit))
}

// reset empties the history, so that it begins at revision at. A fork and a restore call it, because they change keys
// without logging the changes.
func (h *history) reset(at kv.Revision) {
	*h = history{from: at, tombstones: tombstones{completeFrom: at}, base: new(baseEntries)}
}

// runsAfter returns the runs that have changes after revision at, and the changes of the tail after it. The first run may
// also have earlier changes. If it reaches limit runs, it stops and returns nothing of the tail. runs reuses the
// memory of buf.
func (h *history) runsAfter(at kv.Revision, limit int, buf []*Run) (runs []*Run, tail []change) {
	runs = buf[:0]
	if h.runs != nil {
		first := at
		h.runs.Descend(at, func(r kv.Revision, _ *Run) bool {
			first = r // this run may have revisions on both sides of at
			return false
		})
		h.runs.Ascend(first, func(_ kv.Revision, r *Run) bool {
			if r.last() > at {
				runs = append(runs, r)
			}
			return len(runs) < limit
		})
	}
	if len(runs) == limit {
		return runs, nil
	}
	return runs, changesAfter(h.tail, at)
}

// ascend calls fn with all changes, the oldest first, until fn returns false.
func (h *history) ascend(fn func(change) bool) {
	runs, tail := h.runsAfter(0, math.MaxInt, nil)
	for _, r := range runs {
		for _, c := range r.changes {
			if !fn(c) {
				return
			}
		}
	}
	for _, c := range tail {
		if !fn(c) {
			return
		}
	}
}

// descend calls fn with the changes after a revision, the newest first, until fn returns false.
func (h *history) descend(at kv.Revision, fn func(change) bool) {
	visit := func(changes []change) bool {
		for _, c := range slices.Backward(changesAfter(changes, at)) {
			if !fn(c) {
				return false
			}
		}
		return true
	}
	if visit(h.tail) && h.runs != nil {
		h.runs.Reverse(func(_ kv.Revision, r *Run) bool { return r.last() > at && visit(r.changes) })
	}
}

// scanRuns calls fn with each run, the oldest first, until fn returns false.
func (h *history) scanRuns(fn func(*Run) bool) {
	if h.runs != nil {
		h.runs.Scan(func(_ kv.Revision, r *Run) bool { return fn(r) })
	}
}

// beforeFirstChange returns the revision before the oldest change. If there is no change, it returns its argument,
// which is the map's revision.
func (h *history) beforeFirstChange(revision kv.Revision) kv.Revision {
	h.ascend(func(c change) bool {
		revision = c.revision() - 1
		return false
	})
	return revision
}

// History returns the first revision that can be read, and the memory of the changes since then,
// in bytes.
func (s *state) History() (from kv.Revision, bytes int64) { return s.history.from, s.history.bytes }

// LatestChanges returns the memory of the changes of the newest revision, in bytes. No compaction frees it before the
// map has a further revision.
func (s *state) LatestChanges() int64 { return s.history.latest }

// RevisionToFree returns the revision at which a compaction frees the given bytes. It counts only whole runs and not
// the tail, so the compaction frees less if all runs together have less.
func (s *state) RevisionToFree(bytes int64) kv.Revision {
	at := s.history.from
	s.history.scanRuns(func(r *Run) bool {
		bytes -= r.size.total
		at = r.last() + 1
		return bytes > 0
	})
	return min(at, s.revision)
}

// compactionChanges is about how many changes one compaction should drop. Dropping a million at once takes so long
// that a standby would be removed from the in-sync set.
const compactionChanges = 10_000

// NextCompaction returns the revision for the next of several compactions that together reach revision to. Each drops about
// 10,000 changes, or more if one revision has more.
func (s *state) NextCompaction(to kv.Revision) kv.Revision {
	at, n := to, 0
	s.history.scanRuns(func(r *Run) bool {
		n += len(r.changes)
		if n >= compactionChanges {
			at = min(to, r.last()+1)
		}
		return n < compactionChanges && r.last() < to
	})
	return at
}

// undoReader reads a range as it was at an earlier revision. It merges the present entries with the first change of
// each key after that revision, whose entry "before" is what the key had then.
//
// The history is ordered by revision, so these changes must be collected and sorted by key. Sorting them all for one
// page of a long range would be wasteful. The reader therefore works on a window of keys, and collects again when it
// reaches the window's end. Each window is four times as large as the one before, because each costs a pass over all
// later changes.
//
// An undoReader is not safe for concurrent use. Once its meter has stopped, its results must be discarded.
type undoReader struct {
	view  *ReadView
	meter *Meter // of the request that reads now
	at    kv.Revision

	// The present window is the range from begin up to until. undo has the first change after at of each key in it,
	// sorted by key.
	undo   []change
	begin  string
	until  string
	window int // how many present keys the next window spans

	// earlierTTLs has the full times that leases had at revision at, if one of their keys has changed since. It is nil
	// until the first call of ttl.
	earlierTTLs map[kv.LeaseID]time.Duration
}

// checkRevision returns an error unless the state at a revision can be read.
func (s *state) checkRevision(at kv.Revision) error {
	switch {
	case at > s.revision:
		return problem.Errorf(problem.FutureRevision, "revision %s is in the future: the current revision is %s", at, s.revision)
	case at < s.history.from:
		return Compacted(s.history.from)
	}
	return nil
}

// Compacted returns the error for a revision that is no longer kept. from is the first one that is kept.
func Compacted(from kv.Revision) error {
	err := problem.Errorf(problem.Compacted,
		"revisions before %s have been compacted: read the current state and watch from its revision", from)
	err.Seq = uint64(from)
	return err
}

// readAt returns a reader for a range at revision at, and how many keys the range had then. limit is how many entries
// the caller expects to read at first, or 0 for all. It only sizes the first window.
func (v MeteredReadView) readAt(at kv.Revision, key, end string, limit int) (reader *undoReader, keys int) {
	reader = &undoReader{view: v.ReadView, meter: v.meter, at: at, window: math.MaxInt}
	if limit > 0 {
		reader.window = 2 * limit
	}
	return reader, count(v.tree, key, end) + reader.collect(key, end)
}

// collect moves the window so that it begins at key, and collects its changes. It returns how many more keys the
// whole range had at u.at than it has now, which may be negative.
func (u *undoReader) collect(key, end string) (extra int) {
	u.until = end
	if u.window < u.view.Len() && end != "" {
		if last, ok := u.view.tree.GetAt(rank(u.view.tree, key) + u.window); ok && kv.Covers(key, end, last.key()) {
			u.until = last.key()
		}
		u.window *= 4
	}
	u.begin, u.undo = key, nil
	u.view.history.descend(u.at, func(c change) bool {
		changed := c.after.key()
		more := u.meter.Pace(1 + sizeSteps(len(changed)))
		if !kv.Covers(key, end, changed) {
			return more
		}
		if c.before != nil {
			extra++
		}
		if !c.after.deleted() {
			extra--
		}
		if kv.Covers(key, u.until, changed) && (c.before == nil || c.before.mod() <= u.at) {
			u.undo = append(u.undo, c)
		}
		return more
	})
	// A key that was deleted and created again is in the list several times. Keep only its oldest change.
	slices.Reverse(u.undo)
	slices.SortStableFunc(u.undo, func(a, b change) int {
		if !u.meter.Pace(itemSteps + sizeSteps(a.after.keySize())) {
			return 0 // A sort of equal items ends soon.
		}
		return cmp.Compare(a.after.key(), b.after.key())
	})
	u.undo = slices.CompactFunc(u.undo, func(a, b change) bool { return a.after.key() == b.after.key() })
	return extra
}

// ascend implements [ascender]. A later call must continue where the previous one stopped, because the window only
// moves forwards.
func (u *undoReader) ascend(key, end string, fn func(*packed) bool) {
	if end != "" {
		key = max(key, u.begin) // earlier calls have returned all entries before the window
	}
	for u.merge(key, fn) && u.until != end && u.meter.Err() == nil {
		key = u.until
		u.collect(key, end)
	}
}

// merge calls fn with the earlier entries from key up to the end of the window. It returns false if fn did.
func (u *undoReader) merge(key string, fn func(*packed) bool) (more bool) {
	undo := u.undo[sort.Search(len(u.undo), func(i int) bool { return u.undo[i].after.key() >= key }):]
	more = true
	emit := func(p *packed) bool {
		more = u.meter.Pace(1) && (p == nil || fn(p)) // nil means that the key did not exist yet
		return more
	}
	u.view.ascend(key, u.until, func(p *packed) bool {
		for len(undo) > 0 && undo[0].after.key() <= p.key() {
			c := undo[0]
			undo = undo[1:]
			if c.after.key() == p.key() {
				return emit(c.before)
			}
			if !emit(c.before) {
				return false
			}
		}
		return emit(p)
	})
	for _, c := range undo {
		if !more {
			break
		}
		emit(c.before)
	}
	return more
}

// ttl returns the full time of the lease of an entry at u.at. It returns 0 if the history does not have that time.
//
// A lease can end only when each of its keys changes. After that, another lease may have got its id. So the present
// lease counts only if the history has no such change.
func (u *undoReader) ttl(id kv.LeaseID) time.Duration {
	if u.earlierTTLs == nil {
		u.earlierTTLs = map[kv.LeaseID]time.Duration{}
		u.view.history.descend(u.at, func(c change) bool {
			if _, before := c.unpack(); before.Lease != 0 && before.Mod <= u.at {
				u.earlierTTLs[before.Lease] = c.beforeTTL
			}
			return u.meter.Pace(itemSteps)
		})
	}
	if ttl, ok := u.earlierTTLs[id]; ok {
		return ttl
	}
	return u.view.leases.ttl(id)
}

// earlierTTLCost is about the memory of one item of [undoReader.earlierTTLs], in bytes.
const earlierTTLCost = 32

// bytes returns the memory that the reader does not share with its view.
func (u *undoReader) bytes() int64 {
	return changeCost*int64(cap(u.undo)) + earlierTTLCost*int64(len(u.earlierTTLs))
}

// MaxTombstoneBytes bounds the memory for deletions of all maps of a node, in bytes.
const MaxTombstoneBytes = 16 << 20

// tombstones remembers when keys were last deleted, for deletions that a compaction has dropped from the history.
//
// A watch can resume from before the history if nothing in its range has changed since. For a key that exists, the
// revision of its last write shows that. A deleted key would leave no trace without this set.
//
// The set has two halves. When the newer half is full, the older one is dropped. That depends only on the records, so
// all replicas drop the same deletions.
type tombstones struct {
	completeFrom kv.Revision // deletions before this revision may be missing
	older        tombstoneSet
	newer        tombstoneSet
}

// tombstoneSet is one half of [tombstones].
type tombstoneSet struct {
	keys  *entries // nil while the set is empty
	bytes int64
	last  kv.Revision // the newest deletion
}

// addCompacted adds the deletions among the changes that a compaction at revision at has dropped. size is the memory
// of those deletions, and limit bounds both halves together, in bytes. If the deletions do not fit into one half, the
// set starts empty at that revision.
func (d *tombstones) addCompacted(dropped [][]change, size int64, at kv.Revision, limit int64) {
	if size > limit/2 || limit == 0 {
		*d = tombstones{completeFrom: at}
		return
	}
	if d.newer.bytes+size > limit/2 {
		d.completeFrom = max(d.completeFrom, d.older.last+1)
		d.older, d.newer = d.newer, tombstoneSet{}
	}
	if size == 0 {
		return
	}
	for _, changes := range dropped {
		for _, c := range changes {
			if c.after.deleted() {
				d.newer.add(c.after)
			}
		}
	}
}

// anyAfter reports whether the set has a key of the range that was deleted after a revision.
func (d *tombstones) anyAfter(key, end string, after kv.Revision, meter *Meter) (found bool) {
	for _, s := range []*tombstoneSet{&d.older, &d.newer} {
		if s.keys == nil || s.last <= after || found {
			continue
		}
		ascend(s.keys, key, end, func(p *packed) bool {
			found = p.mod() > after
			return !found && meter.Pace(1+sizeSteps(p.keySize()))
		})
	}
	return found
}

// copyWith returns a copy that can be changed independently. It copies the trees with copyTree.
func (d *tombstones) copyWith(copyTree func(*entries) *entries) tombstones {
	c := *d
	for _, s := range []*tombstoneSet{&c.older, &c.newer} {
		if s.keys != nil {
			s.keys = copyTree(s.keys)
		}
	}
	return c
}

func (s *tombstoneSet) add(p *packed) {
	if s.keys == nil {
		s.keys = newEntries()
	}
	if _, again := s.keys.Set(p); !again {
		s.bytes += entrySize(p.keySize(), 0)
	}
	s.last = max(s.last, p.mod())
}
