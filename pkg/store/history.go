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

// KeepHistory is how long a primary lets changes be read and watched at least, unless they take too
// much memory.
const KeepHistory = 10 * time.Minute

// past has the changes since the last compaction. An earlier state of the map is the present one
// with the later changes undone.
type past struct {
	from    kv.Revision                   // the first revision that can be read
	runs    *btree.Map[kv.Revision, *Run] // by their first revision; nil: none
	newest  []change                      // those after the runs
	size    weight                        // of newest
	bytes   int64                         // of all changes
	asked   kv.Revision                   // where a client has asked for the last compaction: no new watch begins before
	deleted deletions
	origins *origins // of the keys that have changed since from
}

// change is one change of a key.
type change struct {
	now    *packed // a deletion has only a key and a revision
	before *packed // nil: there was none
}

// changeCost is the memory of a change besides the entries, in bytes.
const changeCost = 16

func (c change) revision() kv.Revision { return c.now.mod() }

// unpack returns the entries. If there was none before, that one is empty.
func (c change) unpack() (now, before kv.Entry) {
	if c.before != nil {
		before = c.before.unpack()
	}
	return c.now.unpack(), before
}

// after returns the changes after a revision.
func after(changes []change, at kv.Revision) []change {
	return changes[sort.Search(len(changes), func(i int) bool { return changes[i].revision() > at }):]
}

// A run has at least runChanges changes, or runBytes of memory: a compaction that frees memory forgets whole runs.
// All changes of a revision are in the same run.
const (
	runChanges = 64
	runBytes   = 1 << 20
)

// Run is a number of changes that follow each other. It is immutable.
type Run struct {
	changes []change
	size    weight

	once  sync.Once // makes parts
	parts []*part

	mu     sync.Mutex // guards before
	before weak.Pointer[originals]
}

func (r *Run) last() kv.Revision { return r.changes[len(r.changes)-1].revision() }

// weight is the memory of changes, in bytes.
type weight struct {
	all  int64
	keys int64 // of the names of deleted keys: what deletions would take of it
}

func weigh(changes []change) (w weight) {
	for _, c := range changes {
		now, before := c.unpack()
		w.add(&now, &before)
	}
	return w
}

// add adds a change, and returns the memory that is kept only because the change is. The entry after
// it belongs to the map, or to the next change of the key.
func (w *weight) add(now, before *kv.Entry) int64 {
	n := int64(changeCost)
	if before.Key != "" {
		n += sizeOf(before)
	}
	if now.Deleted() {
		n += sizeOf(now)
		w.keys += sizeOf(now)
	}
	w.all += n
	return n
}

func (w weight) without(o weight) weight { return weight{w.all - o.all, w.keys - o.keys} }

// share returns a copy that can be changed independently.
func (p *past) share() past {
	c := *p
	c.newest = slices.Clip(p.newest) // only the original may write behind them
	if p.runs != nil {
		c.runs = p.runs.Copy()
	}
	c.deleted = p.deleted.with((*entries).Copy)
	return c
}

// expect makes room for n changes of a revision. It ends the run before, if that is long enough.
func (p *past) expect(at kv.Revision, n int) {
	if k := len(p.newest); (k >= runChanges || p.size.all >= runBytes) && p.newest[k-1].revision() < at {
		if p.runs == nil {
			p.runs = btree.NewMap[kv.Revision, *Run](degree)
		}
		p.runs.Set(p.newest[0].revision(), &Run{changes: slices.Clip(p.newest), size: p.size})
		p.newest, p.size = nil, weight{}
	}
	if p.newest == nil {
		p.newest = make([]change, 0, max(n, runChanges))
	} else if n > runChanges {
		p.newest = slices.Grow(p.newest, n)
	}
}

// add appends a change. It must be expected.
func (p *past) add(c change, now, before *kv.Entry) {
	p.newest = append(p.newest, c)
	p.bytes += p.size.add(now, before)
}

// compact forgets the changes before a revision. The state at that revision can still be read,
// and watches can begin with it. What is kept is copied: otherwise the forgotten changes would keep their memory.
func (p *past) compact(op *kv.Op) {
	at := op.At
	if p.from, p.origins = at, new(origins); !op.Auto {
		p.asked = at
	}
	var gone [][]change
	var size weight
	forget := func(changes []change, w weight) {
		gone = append(gone, changes)
		size.all, size.keys = size.all+w.all, size.keys+w.keys
	}
	whole := true // the last run was forgotten completely
	for whole && p.runs != nil && p.runs.Len() > 0 {
		first, r, _ := p.runs.Min()
		if first >= at {
			whole = false
			break
		}
		p.runs.Delete(first)
		kept := after(r.changes, at-1)
		if whole = len(kept) == 0; whole {
			forget(r.changes, r.size)
			continue
		}
		trimmed := r.changes[:len(r.changes)-len(kept)]
		w := weigh(trimmed)
		forget(trimmed, w)
		p.runs.Set(kept[0].revision(), &Run{changes: slices.Clone(kept), size: r.size.without(w)})
	}
	if whole {
		kept := after(p.newest, at-1)
		trimmed := p.newest[:len(p.newest)-len(kept)]
		w := weigh(trimmed)
		forget(trimmed, w)
		p.newest, p.size = append([]change(nil), kept...), p.size.without(w)
	}
	p.bytes -= size.all
	p.deleted.note(gone, size.keys, at, int64(op.Limit))
}

// reset forgets everything before a revision, and that revision's changes.
func (p *past) reset(at kv.Revision) {
	*p = past{from: at, deleted: deletions{since: at}, origins: new(origins)}
}

// since returns the runs with changes after a revision, and the newest changes, which are in no
// run yet. It returns at most limit runs: then there are no newest changes.
func (p *past) since(at kv.Revision, limit int, buf []*Run) (runs []*Run, newest []change) {
	runs = buf[:0]
	if p.runs != nil {
		first := at
		p.runs.Descend(at, func(r kv.Revision, _ *Run) bool {
			first = r // the changes after it may begin within this run
			return false
		})
		p.runs.Ascend(first, func(_ kv.Revision, r *Run) bool {
			if r.last() > at {
				runs = append(runs, r)
			}
			return len(runs) < limit
		})
	}
	if len(runs) == limit {
		return runs, nil
	}
	return runs, after(p.newest, at)
}

// ascend calls fn with all changes in their order, until it returns false.
func (p *past) ascend(fn func(change) bool) {
	runs, newest := p.since(0, math.MaxInt, nil)
	for _, r := range runs {
		for _, c := range r.changes {
			if !fn(c) {
				return
			}
		}
	}
	for _, c := range newest {
		if !fn(c) {
			return
		}
	}
}

// descend calls fn with the changes after a revision, the newest first.
func (p *past) descend(at kv.Revision, fn func(change)) {
	for _, c := range slices.Backward(after(p.newest, at)) {
		fn(c)
	}
	if p.runs == nil {
		return
	}
	p.runs.Reverse(func(_ kv.Revision, r *Run) bool {
		if r.last() <= at {
			return false
		}
		for _, c := range slices.Backward(after(r.changes, at)) {
			fn(c)
		}
		return true
	})
}

func (p *past) scan(fn func(*Run) bool) {
	if p.runs != nil {
		p.runs.Scan(func(_ kv.Revision, r *Run) bool { return fn(r) })
	}
}

// base returns the revision before the first change that is kept, in a map at revision now.
func (p *past) base(now kv.Revision) kv.Revision {
	p.ascend(func(c change) bool {
		now = c.revision() - 1
		return false
	})
	return now
}

// History returns the first revision that can be read, and the memory of the changes since then,
// in bytes.
func (s *state) History() (from kv.Revision, bytes int64) { return s.past.from, s.past.bytes }

// Excess returns the revision at which the history must begin to free so much memory. The newest changes stay.
func (s *state) Excess(bytes int64) kv.Revision {
	at := s.past.from
	s.past.scan(func(r *Run) bool {
		bytes -= r.size.all
		at = r.last() + 1
		return bytes > 0
	})
	return min(at, s.revision)
}

// forgetAtOnce is how many changes one compaction forgets, or more if they are of one revision. To
// forget a million at once takes so long that a standby would be removed from the in-sync set.
const forgetAtOnce = 10_000

// Step returns how far a compaction should go in one step on the way to a revision.
func (s *state) Step(to kv.Revision) kv.Revision {
	at, n := to, 0
	s.past.scan(func(r *Run) bool {
		if n += len(r.changes); n >= forgetAtOnce {
			at = min(to, r.last()+1)
		}
		return n < forgetAtOnce && r.last() < to
	})
	return at
}

// earlier reads a range as it was at a revision. It takes the present entries, and undoes the changes
// since then.
type earlier struct {
	view *View
	at   kv.Revision

	// undo has, for each key from begin up to until that was changed, its first change after at.
	undo  []change
	begin string
	until string
	ahead int // how many present keys until is ahead
}

// checkAt returns an error if the state at a revision is not known.
func (s *state) checkAt(at kv.Revision) error {
	switch {
	case at > s.revision:
		return problem.Errorf(problem.FutureRevision, "revision %s is still to come: the map is at %s", at, s.revision)
	case at < s.past.from:
		return Compacted(s.past.from)
	}
	return nil
}

// Compacted is the error for revisions that are no longer kept. from is the first that is.
func Compacted(from kv.Revision) error {
	err := problem.Errorf(problem.Compacted, "the map keeps the revisions from %s on: read the present state, and watch from its revision", from)
	err.Seq = uint64(from)
	return err
}

// readEarlier begins to read the keys from key up to end. keys is how many there were. If only limit
// entries are needed, the changes of later keys need not be sorted.
func (v *View) readEarlier(at kv.Revision, key, end string, limit int) (e *earlier, keys int) {
	e = &earlier{view: v, at: at, ahead: math.MaxInt}
	if limit > 0 {
		e.ahead = 2 * limit
	}
	return e, count(v.tree, key, end) + e.look(key, end)
}

// look finds the changes to undo from key on. It returns how many keys the whole range had more than
// now.
func (e *earlier) look(key, end string) (more int) {
	if e.until = end; e.ahead < e.view.Len() && end != "" {
		if last, ok := e.view.tree.GetAt(rank(e.view.tree, key) + e.ahead); ok && kv.Covers(key, end, last.key()) {
			e.until = last.key()
		}
		e.ahead *= 4
	}
	e.begin, e.undo = key, nil
	e.view.past.descend(e.at, func(c change) {
		changed := c.now.key()
		if !kv.Covers(key, end, changed) {
			return
		}
		if c.before != nil {
			more++
		}
		if !c.now.deleted() {
			more--
		}
		if kv.Covers(key, e.until, changed) && (c.before == nil || c.before.mod() <= e.at) {
			e.undo = append(e.undo, c)
		}
	})
	// A key that was deleted and created again is there several times. The first change counts.
	slices.Reverse(e.undo)
	slices.SortStableFunc(e.undo, func(a, b change) int { return cmp.Compare(a.now.key(), b.now.key()) })
	e.undo = slices.CompactFunc(e.undo, func(a, b change) bool { return a.now.key() == b.now.key() })
	return more
}

// ascend calls fn with the entries from key up to end in order, until it returns false. A later call goes on
// where the last one ended.
func (e *earlier) ascend(key, end string, fn func(*packed) bool) {
	if end != "" {
		key = max(key, e.begin) // there were no entries before begin that fn has not seen
	}
	for e.merge(key, fn) && e.until != end {
		key = e.until
		e.look(key, end)
	}
}

// merge calls fn with the entries from key up to until. It returns false if fn did.
func (e *earlier) merge(key string, fn func(*packed) bool) (more bool) {
	undo := e.undo[sort.Search(len(e.undo), func(i int) bool { return e.undo[i].now.key() >= key }):]
	more = true
	was := func(p *packed) bool {
		more = p == nil || fn(p)
		return more
	}
	e.view.ascend(key, e.until, func(p *packed) bool {
		for len(undo) > 0 && undo[0].now.key() <= p.key() {
			c := undo[0]
			undo = undo[1:]
			if c.now.key() == p.key() {
				return was(c.before)
			}
			if !was(c.before) {
				return false
			}
		}
		return was(p)
	})
	for _, c := range undo {
		if !more {
			break
		}
		was(c.before)
	}
	return more
}

// MaxDeletions bounds the memory for deletions of all maps of a node, in bytes.
const MaxDeletions = 16 << 20

// deletions has the last deletion of keys that the history no longer tells of. With it, a watch can go on
// from before the history if nothing in its range has changed since: the mod revision of a key that exists
// tells that, and that of a deleted one is here.
//
// When it is full, the older half of it is dropped. Its order does not depend on a clock, so all replicas drop
// the same.
type deletions struct {
	since kv.Revision // earlier ones are not known
	older deletionSet
	newer deletionSet
}

type deletionSet struct {
	keys  *entries // nil: none
	bytes int64
	last  kv.Revision // the newest deletion
}

// note takes over what a compaction at a revision has forgotten. Its deleted keys take size. At most keep
// bytes of deletions are kept.
func (d *deletions) note(gone [][]change, size int64, at kv.Revision, keep int64) {
	if size > keep/2 || keep == 0 {
		*d = deletions{since: at}
		return
	}
	if d.newer.bytes+size > keep/2 {
		d.since = max(d.since, d.older.last+1)
		d.older, d.newer = d.newer, deletionSet{}
	}
	if size == 0 {
		return
	}
	for _, changes := range gone {
		for _, c := range changes {
			if c.now.deleted() {
				d.newer.add(c.now)
			}
		}
	}
}

// has reports whether a key of a range was deleted after a revision.
func (d *deletions) has(key, end string, after kv.Revision) (found bool) {
	for _, s := range []*deletionSet{&d.older, &d.newer} {
		if s.keys == nil || s.last <= after || found {
			continue
		}
		ascend(s.keys, key, end, func(p *packed) bool {
			found = p.mod() > after
			return !found
		})
	}
	return found
}

// with returns a copy that can be changed independently. copied copies a tree.
func (d *deletions) with(copied func(*entries) *entries) deletions {
	c := *d
	for _, s := range []*deletionSet{&c.older, &c.newer} {
		if s.keys != nil {
			s.keys = copied(s.keys)
		}
	}
	return c
}

func (s *deletionSet) add(p *packed) {
	if s.keys == nil {
		s.keys = newEntries()
	}
	if _, again := s.keys.Set(p); !again {
		s.bytes += entrySize(p.keySize(), 0)
	}
	s.last = max(s.last, p.mod())
}
