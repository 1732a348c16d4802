package store

import (
	"cmp"
	"context"
	"slices"
	"sort"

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

func viewOf(s state) *View {
	v := &View{state: s}
	v.newest.changes = s.past.newest
	return v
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

// copyOf copies a tree that does not change any more. Its own method Copy would mark the original.
func copyOf[K cmp.Ordered, V any](tree *btree.Map[K, V]) *btree.Map[K, V] {
	if tree == nil {
		return nil
	}
	shared := *tree
	return shared.Copy()
}

// Get returns the entry of a key.
func (v *View) Get(key string) (*kv.Entry, bool) {
	p, ok := v.get(key)
	return p.entry(), ok
}

// ascender calls fn with the entries from key up to end in order, until fn returns false.
type ascender interface {
	ascend(key, end string, fn func(*packed) bool)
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

// count returns the number of keys in a range.
func count(tree *entries, key, end string) int {
	switch end {
	case "":
		if _, ok := tree.Get(packedKey(key)); ok {
			return 1
		}
		return 0
	case kv.NoEnd:
		return tree.Len() - rank(tree, key)
	}
	return rank(tree, end) - rank(tree, key)
}

// rank returns how many keys are before key.
func rank(tree *entries, key string) int {
	return sort.Search(tree.Len(), func(i int) bool {
		p, _ := tree.GetAt(i)
		return p.key() >= key
	})
}

// Header returns the header for answers from this state, without the node's name.
func (v *View) Header() kv.Header { return kv.Header{Revision: v.revision, Seq: v.position.Seq} }

// present is the tree of a view.
type present struct{ tree *entries }

func (p present) ascend(key, end string, fn func(*packed) bool) { ascend(p.tree, key, end, fn) }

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
