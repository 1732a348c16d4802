package store

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// View is the state of a map at one revision. It is immutable, so any number of
// goroutines can read it without a lock.
type View struct {
	state
	newest Run // the changes of the history that are in no other run
}

// View returns an immutable view of the present state.
func (m *Map) View() *View {
	return viewOf(m.share())
}

func viewOf(s state) *View {
	v := &View{state: s}
	v.newest.changes = s.past.newest
	return v
}

// share returns a copy that can be changed independently, also by another goroutine.
func (s *state) share() state {
	c := *s
	c.tree, c.ids, c.leases, c.past = s.tree.Copy(), s.ids.share(), s.leases.share(), s.past.share()
	return c
}

// Map returns a map that continues this state, with a limit for [Map.LimitBytes]. Several goroutines
// may call it at the same time.
func (v *View) Map(limit int64) *Map {
	s := v.state // sharing changes only this copy
	s.content = s.copy()
	s.ids.sessions, s.ids.keys.byHash, s.ids.keys.bySeq = copyOf(s.ids.sessions), copyOf(s.ids.keys.byHash), copyOf(s.ids.keys.bySeq)
	s.past.runs = copyOf(s.past.runs)
	s.past.deleted = s.past.deleted.with(copyOfEntries)
	s.ids.owner, s.past.newest = new(owner), slices.Clip(s.past.newest)
	return &Map{state: s, limit: limit}
}

// copy copies a content that does not change any more.
func (c content) copy() content {
	return content{copyOfEntries(c.tree), c.bytes, leases{copyOf(c.leases.ttl), copyOf(c.leases.keys)}}
}

// copyOfEntries copies a tree that does not change any more. Its own method Copy would mark the
// original.
func copyOfEntries(tree *entries) *entries {
	shared := *tree
	return shared.Copy()
}

// copyOf copies a tree that does not change any more. Its own method Copy would mark the original.
func copyOf[K cmp.Ordered, V any](tree *btree.Map[K, V]) *btree.Map[K, V] {
	if tree == nil {
		return nil
	}
	shared := *tree
	return shared.Copy()
}

// Header returns the header for answers from this state, without the node's name.
func (v *View) Header() kv.Header { return kv.Header{Revision: v.revision, Seq: v.position.Seq} }

// Get returns the entry of a key.
func (v *View) Get(key string) (*kv.Entry, bool) {
	p, ok := v.get(key)
	return p.entry(), ok
}

// Read executes a transaction that cannot write.
func (v *View) Read(t *kv.Txn) (kv.Outcome, error) {
	if t.Writes() {
		return kv.Outcome{}, problem.Errorf(problem.BadRequest, "the transaction writes, and was sent as a read")
	}
	t, err := v.resolve(t)
	if err == nil {
		err = v.checkReads(t)
	}
	if err != nil {
		return kv.Outcome{}, err
	}
	r := runner{state: &v.state}
	out := r.txn(t)
	if err := r.tooMuch(); err != nil {
		return kv.Outcome{}, err
	}
	return out, nil
}

// mostInPage is how many entries a page can have.
const mostInPage = kv.PageBytes / kv.EntryCost

// Range returns a page of a range, now or at an earlier revision.
func (v *View) Range(r *kv.RangeRequest) (*kv.RangeResult, error) {
	out := &kv.RangeResult{Header: v.Header()}
	if r.Source == kv.FromStage {
		return v.stage.page(r, out), nil
	}
	from := &source{revision: v.revision, leases: v.leases, entries: present{v.tree}, bytes: v.bytes, replaced: v.replaced}
	if r.At != 0 && r.At != v.revision {
		if from = v.sources.take(r); from == nil {
			if err := v.checkAt(r.At); err != nil {
				return nil, err
			}
			from = &source{revision: r.At, leases: v.leases, single: true, bytes: v.bytes + v.past.bytes, replaced: v.replaced}
			from.entries, out.Count = v.readEarlier(r.At, r.Key, r.End, min(cmp.Or(r.Limit, mostInPage), mostInPage))
		}
	}
	full := fillPage(out, r, from.entries)
	if r.Source == kv.ForBackup {
		out.Details = &kv.Details{TTLs: from.leases.times(out.Entries)}
	}
	if !out.More {
		out.Count = len(out.Entries)
		return out, nil
	}
	if p, ok := from.entries.(present); ok {
		out.Count = count(p.tree, r.Key, r.End)
	}
	if full {
		v.sources.keep(from, kv.After(out.Entries[len(out.Entries)-1].Key), r.End)
	}
	out.ReadOn(r, func(_ context.Context, next *kv.RangeRequest) (*kv.RangeResult, error) { return v.Range(next) })
	return out, nil
}

// fillPage sets the entries of a page, and reports whether it has no room for the next one.
func fillPage(out *kv.RangeResult, r *kv.RangeRequest, from ascender) (full bool) {
	size := 0
	from.ascend(r.Key, r.End, func(p *packed) bool {
		e := p.entry()
		size += e.Size()
		full = len(out.Entries) > 0 && size > kv.PageBytes
		if out.More = full || r.Limit > 0 && len(out.Entries) == r.Limit; out.More {
			return false
		}
		out.Entries = append(out.Entries, e)
		return true
	})
	return full
}

// ascender calls fn with the entries from key up to end in order, until fn returns false.
type ascender interface {
	ascend(key, end string, fn func(*packed) bool)
}

// present is the tree of a view.
type present struct{ tree *entries }

func (p present) ascend(key, end string, fn func(*packed) bool) { ascend(p.tree, key, end, fn) }

const (
	// leastKept is how much memory the sources of a small map may keep, in bytes.
	leastKept = 16 << 20
	// keptFor is how long a source is kept after the last page was read from it.
	keptFor = 10 * time.Second
	// maxSources bounds the sources of a map.
	maxSources = 1000
)

// source is what the pages of an answer are read from: the state at a revision.
type source struct {
	revision kv.Revision
	entries  ascender
	leases   leases
	// single: only one reader can use it, whose next page begins at next and reads up to end.
	single    bool
	next, end string
	bytes     int64 // of the state
	own       int64 // bytes that it shares with no other source: of the changes that are undone
	replaced  int64 // of the map, at that state
	used      time.Time
}

// sources are the states from which long answers are read. Without them, each page would have to undo all
// changes since its revision. All sources together may keep twice the size of the map. Beyond that the oldest
// states are forgotten, and the pages after them are read from the history.
type sources struct {
	mu    sync.Mutex // guards all fields, and those of each source that keep sets
	list  []*source  // the oldest state first
	timer *time.Timer
}

// take returns the source of a page; nil: there is none. A single one is kept no more.
func (s *sources) take(r *kv.RangeRequest) *source {
	if r.Node == "" {
		return nil // the first page: a compaction may have forgotten the revision
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.list, func(f *source) bool {
		return f.revision == r.At && (!f.single || f.next == r.Key && f.end == r.End)
	})
	if i < 0 {
		return nil
	}
	f := s.list[i]
	if f.single {
		s.list = slices.Delete(s.list, i, i+1)
	}
	return f
}

// keep keeps a source for the page from next up to end.
func (s *sources) keep(f *source, next, end string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(s.list, func(old *source) bool { return !f.single && !old.single && old.revision == f.revision })
	at := len(s.list)
	for at > 0 && s.list[at-1].replaced > f.replaced {
		at--
	}
	s.list = slices.Insert(s.list, at, f)
	f.next, f.end, f.used = next, end, time.Now()
	if e, ok := f.entries.(*earlier); ok {
		f.own = changeCost * int64(cap(e.undo))
	}
	s.trim()
	if s.timer == nil {
		s.timer = time.AfterFunc(keptFor, s.forget)
	}
}

// trim forgets the oldest states beyond the bounds. mu is held.
func (s *sources) trim() {
	newest := s.list[len(s.list)-1]
	kept, newer := newest.bytes+newest.own, newest.replaced
	for i := len(s.list) - 2; i >= 0; i-- {
		old := s.list[i]
		// What was replaced later is also in the next newer state that is kept.
		kept += min(old.bytes, newer-old.replaced) + old.own
		newer = old.replaced
		if kept > max(leastKept, 2*newest.bytes) || len(s.list)-i > maxSources {
			s.list = slices.Delete(s.list, 0, i+1)
			return
		}
	}
}

// forget forgets the sources that were not used for keptFor.
func (s *sources) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(s.list, func(f *source) bool { return time.Since(f.used) >= keptFor })
	if s.timer = nil; len(s.list) > 0 {
		s.timer = time.AfterFunc(keptFor/2, s.forget)
	}
}
