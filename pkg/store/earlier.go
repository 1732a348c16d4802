package store

import (
	"cmp"
	"math"
	"slices"
	"sort"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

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
