package store

import (
	"understudy.example/pkg/kv"
)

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

// MaxDeletions bounds the memory for deletions of all maps of a node, in bytes.
const MaxDeletions = 16 << 20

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

func (s *deletionSet) add(p *packed) {
	if s.keys == nil {
		s.keys = newEntries()
	}
	if _, again := s.keys.Set(p); !again {
		s.bytes += entrySize(p.keySize(), 0)
	}
	s.last = max(s.last, p.mod())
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

// Resume returns the revision from which the history tells a watch of all changes after the revision at. That
// is a later one if at is before the history, and nothing in the range has changed between them. Otherwise the
// error is that of [Compacted]. So it is for a new watch from before a compaction that a client asked for.
func (v *View) Resume(w *kv.WatchRequest, at kv.Revision) (kv.Revision, error) {
	from := v.past.from
	if at+1 >= from {
		return at, nil
	}
	if w.Passed > 0 || !w.Resumed && at+1 < v.past.asked ||
		at+1 < v.past.deleted.since || v.past.deleted.has(w.Key, w.End, at) || v.changedBefore(from, w.Key, w.End, at) {
		return at, Compacted(from)
	}
	return from - 1, nil
}

// changedBefore reports whether a key that existed at the beginning of the history had changed after the
// revision at.
func (v *View) changedBefore(from kv.Revision, key, end string, at kv.Revision) (found bool) {
	missed := func(p *packed) bool {
		found = p.mod() > at && p.mod() < from
		return !found
	}
	if v.ascend(key, end, missed); !found {
		ascend(v.past.origins.of(v), key, end, missed)
	}
	return found
}
