package store

import (
	"math"
	"slices"
	"sort"
	"sync"
	"weak"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
)

// change is one change of a key.
type change struct {
	now    *packed // a deletion has only a key and a revision
	before *packed // nil: there was none
}

func (c change) revision() kv.Revision { return c.now.mod() }

// changeCost is the memory of a change besides the entries, in bytes.
const changeCost = 16

// unpack returns the entries. If there was none before, that one is empty.
func (c change) unpack() (now, before kv.Entry) {
	if c.before != nil {
		before = c.before.unpack()
	}
	return c.now.unpack(), before
}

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

// weight is the memory of changes, in bytes.
type weight struct {
	all  int64
	keys int64 // of the names of deleted keys: what deletions would take of it
}

// Run is a number of changes that follow each other. It is immutable.
type Run struct {
	changes []change
	size    weight

	once  sync.Once // makes parts
	parts []*part

	mu     sync.Mutex // guards before
	before weak.Pointer[originals]
}

// A run has at least runChanges changes, or runBytes of memory: a compaction that frees memory forgets whole runs.
// All changes of a revision are in the same run.
const (
	runChanges = 64
	runBytes   = 1 << 20
)

func (r *Run) last() kv.Revision { return r.changes[len(r.changes)-1].revision() }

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

func weigh(changes []change) (w weight) {
	for _, c := range changes {
		now, before := c.unpack()
		w.add(&now, &before)
	}
	return w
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

func (w weight) without(o weight) weight { return weight{w.all - o.all, w.keys - o.keys} }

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

// after returns the changes after a revision.
func after(changes []change, at kv.Revision) []change {
	return changes[sort.Search(len(changes), func(i int) bool { return changes[i].revision() > at }):]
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

// base returns the revision before the first change that is kept, in a map at revision now.
func (p *past) base(now kv.Revision) kv.Revision {
	p.ascend(func(c change) bool {
		now = c.revision() - 1
		return false
	})
	return now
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

func (p *past) scan(fn func(*Run) bool) {
	if p.runs != nil {
		p.runs.Scan(func(_ kv.Revision, r *Run) bool { return fn(r) })
	}
}

// Changes returns the changes after a revision, at most so many runs, appended to
// buf. They are all changes up to seen.
func (v *View) Changes(at kv.Revision, limit int, buf []*Run) (runs []*Run, seen kv.Revision, err error) {
	if at >= v.revision {
		return buf[:0], at, nil // another replica was ahead of this one
	}
	if at+1 < v.past.from { // [View.Resume] may still know a later revision to begin with
		return nil, at, Compacted(v.past.from)
	}
	runs, newest := v.past.since(at, limit, buf)
	if len(runs) == limit {
		return runs, runs[limit-1].last(), nil
	}
	if len(newest) > 0 {
		runs = append(runs, &v.newest)
	}
	return runs, v.revision, nil
}
