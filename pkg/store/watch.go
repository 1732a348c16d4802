package store

import (
	"math"
	"slices"
	"sync"
	"weak"

	"understudy.example/pkg/kv"
)

// Events are the next events of a watch.
type Events struct {
	Found []kv.Event
	Seen  kv.Revision // there are no others up to here
	Kept  *Changes    // has the memory of Found
}

// Watch returns the next events of a watch. They are those of one part of the changes, so that a watcher whose client is
// slow has few. It looks at so many runs at most. buf is a buffer for them.
func (v *View) Watch(w *kv.WatchRequest, limit int, buf *[]*Run) (out Events, err error) {
	at, err := v.Resume(w, w.After)
	if err != nil {
		return out, err
	}
	*buf, out.Seen, err = v.Changes(at, limit, *buf)
	defer clear(*buf)
	for i, r := range *buf {
		parts, place := r.split(), 0
		for k, p := range parts {
			last := i == len(*buf)-1 && k == len(parts)-1
			if p.last() <= at {
				continue
			}
			if p.piece {
				n := p.covered(w.Key, w.End)
				if n == 0 || p.last() == w.After+1 && place+n <= w.Passed {
					place += n
					continue
				}
			}
			open := p.open()
			if out.Found = open.in(w, at); len(out.Found) == 0 {
				continue
			}
			if out.Kept = open; !last {
				out.Seen = p.last()
			}
			if p.piece {
				e := &out.Found[0]
				e.Place = place
				if e.Partial = slices.ContainsFunc(parts[k+1:], func(p *part) bool { return p.covered(w.Key, w.End) > 0 }); e.Partial {
					out.Seen = e.Revision - 1
				}
			}
			return out, nil
		}
	}
	return out, err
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

// origins has the entries at the beginning of the history of all keys that have changed since. Views with the same
// beginning share it. The first watch that needs it makes it: to search the whole history for each of thousands of
// watches takes minutes.
type origins struct {
	mu   sync.Mutex
	keys *entries    // nil: not made yet; what is here never changes
	seen kv.Revision // the changes up to here are in keys
}

// of returns the entries for a view.
func (o *origins) of(v *View) *entries {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.keys != nil && o.seen >= v.revision {
		return o.keys
	}
	next := newEntries()
	if o.keys != nil {
		next = copyOfEntries(o.keys)
	}
	add := func(changes []change) {
		for _, c := range changes {
			if c.before != nil && c.before.mod() < v.past.from {
				next.Set(c.before)
			}
		}
	}
	runs, newest := v.past.since(o.seen, math.MaxInt, nil)
	for _, r := range runs {
		add(r.changes)
	}
	add(newest)
	o.keys, o.seen = next, v.revision
	return next
}

// partChanges is how many changes of a large revision are unpacked together.
const partChanges = 1024

// part is a number of changes that are unpacked together: whole revisions, or a piece of a large one.
type part struct {
	run         *Run
	changes     []change
	piece       bool
	least, most string // keys of a piece

	mu     sync.Mutex
	opened weak.Pointer[Changes]
}

// split returns the parts of a run.
func (r *Run) split() []*part {
	r.once.Do(func() {
		whole := r.changes
		if len(whole) > 2*partChanges {
			large := after(whole, r.last()-1)
			whole = whole[:len(whole)-len(large)]
			for piece := range slices.Chunk(large, partChanges) {
				p := &part{run: r, changes: piece, piece: true, least: piece[0].now.key(), most: piece[0].now.key()}
				for _, c := range piece {
					p.least, p.most = min(p.least, c.now.key()), max(p.most, c.now.key())
				}
				r.parts = append(r.parts, p)
			}
		}
		if len(whole) > 0 {
			r.parts = slices.Insert(r.parts, 0, &part{run: r, changes: whole})
		}
	})
	return r.parts
}

// Keys returns the sorted keys of a run that has few changes, and the memory that keeps them. large tells that it has
// more.
func (r *Run) Keys() (keys []string, kept *Changes, large bool) {
	parts := r.split()
	if len(parts) > 1 {
		return nil, nil, true
	}
	kept = parts[0].open()
	return kept.keys, kept, false
}

func (r *Run) originals() *originals {
	r.mu.Lock()
	defer r.mu.Unlock()
	if o := r.before.Value(); o != nil {
		return o
	}
	all := make(originals, len(r.changes))
	for _, c := range r.changes {
		at := changed{c.revision(), c.now.key()}
		if _, again := all[at]; !again {
			all[at] = c.before
		}
	}
	r.before = weak.Make(&all)
	return &all
}

// originals has what the keys of a run were before each revision. A transaction can change a key several times, and
// watchers want what it was before the transaction.
type originals map[changed]*packed

type changed struct {
	at  kv.Revision
	key string
}

func (p *part) last() kv.Revision { return p.changes[len(p.changes)-1].revision() }

// covered returns how many changes of a piece are in a range.
func (p *part) covered(key, end string) (n int) {
	switch {
	case kv.Covers(key, end, p.least) && kv.Covers(key, end, p.most):
		return len(p.changes)
	case key > p.most || end != "" && end != kv.NoEnd && end <= p.least:
		return 0
	}
	for _, c := range p.changes {
		if kv.Covers(key, end, c.now.key()) {
			n++
		}
	}
	return n
}

// open unpacks the changes.
func (p *part) open() *Changes {
	p.mu.Lock()
	defer p.mu.Unlock()
	if o := p.opened.Value(); o != nil {
		return o
	}
	o := &Changes{keys: make([]string, len(p.changes))}
	p.opened = weak.Make(o)
	entries := make([]*kv.Entry, 2*len(p.changes))
	now, before := entries[:len(p.changes):len(p.changes)], entries[len(p.changes):]
	begin := 0
	for i, c := range p.changes {
		now[i], before[i] = c.now.entry(), c.before.entry()
		o.keys[i] = now[i].Key
		if now[i].Mod != now[begin].Mod {
			o.events = append(o.events, eventOf(now[begin:i:i], before[begin:i:i]))
			begin = i
		}
		if before[i] != nil && before[i].Mod == now[i].Mod {
			if o.before == nil {
				o.before = p.run.originals()
			}
			before[i] = (*o.before)[changed{now[i].Mod, now[i].Key}].entry()
		}
	}
	o.events = append(o.events, eventOf(now[begin:], before[begin:]))
	slices.Sort(o.keys)
	return o
}

func eventOf(now, before []*kv.Entry) kv.Event {
	return kv.Event{Revision: now[0].Mod, Entries: now, Before: before}
}

// Changes is what watchers need of some changes. It is immutable. They share it, as long as one of them keeps it.
type Changes struct {
	keys   []string // that were changed, sorted: most watchers of a busy map need no more
	events []kv.Event
	before *originals // keeps it for the next part
}

// in returns the events of a watch after a revision.
func (c *Changes) in(w *kv.WatchRequest, at kv.Revision) (events []kv.Event) {
	if !Touches(c.keys, w.Key, w.End) {
		return nil
	}
	for _, e := range c.events {
		if e.Revision <= at {
			continue
		}
		if !w.Before {
			e.Before = nil
		}
		if e = covered(e, w.Key, w.End); len(e.Entries) > 0 {
			events = append(events, e)
		}
	}
	return events
}

// covered returns the part of an event in the range from key up to end.
func covered(e kv.Event, key, end string) kv.Event {
	outside := func(e *kv.Entry) bool { return !kv.Covers(key, end, e.Key) }
	if !slices.ContainsFunc(e.Entries, outside) {
		return e // all watchers share it
	}
	part := kv.Event{Revision: e.Revision}
	for i, entry := range e.Entries {
		if outside(entry) {
			continue
		}
		if part.Entries = append(part.Entries, entry); e.Before != nil {
			part.Before = append(part.Before, e.Before[i])
		}
	}
	return part
}

// Touches reports whether a range has one of the sorted keys.
func Touches(keys []string, key, end string) bool {
	i, _ := slices.BinarySearch(keys, key)
	return i < len(keys) && kv.Covers(key, end, keys[i])
}
