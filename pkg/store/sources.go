package store

import (
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
)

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
