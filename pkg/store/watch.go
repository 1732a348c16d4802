package store

import (
	"cmp"
	"iter"
	"slices"
	"sync"
	"weak"

	"understudy.example/pkg/kv"
)

// Events is the result of [MeteredReadView.Watch].
type Events struct {
	Found  []kv.Event
	Seen   kv.Revision // the watch has no further events up to this revision
	Pinned *Changes    // hold it while Found is in use, so that other watchers share the unpacked entries
}

// Watch returns the next events of a watch, or none if the runs that it searched have none. It searches at most limit
// runs, and uses buf as scratch space for them. The errors are those of [ReadView.Resume].
//
// Thousands of watchers may want the same changes, and one revision can have a million. If each watcher unpacked all
// changes for itself, the memory would grow with both numbers. So changes are unpacked in parts of bounded size, and
// Watch returns the events of only one part. A part refers to its unpacked form by a weak pointer: watchers share it
// while any of them holds it, and then it is collected.
//
// The pacer is called before the work that it is for, and never under the mutex of a cache. Otherwise a watcher that
// the pacer has paused could hold a mutex for which all others wait.
func (v MeteredReadView) Watch(w *kv.WatchRequest, limit int, buf *[]*Run) (out Events, err error) {
	at, err := v.Resume(w, w.After)
	if err != nil {
		return out, err
	}
	*buf, out.Seen, err = v.Changes(at, limit, *buf)
	defer clear(*buf)
	for i, r := range *buf {
		parts := r.split()
		offset := 0 // how many changes in the watched range the earlier pieces of a large revision have
		for k, p := range parts {
			isLast := i == len(*buf)-1 && k == len(parts)-1
			if p.last() <= at {
				continue
			}
			if p.isPiece {
				n := p.countIn(w.Key, w.End, v.meter)
				if n == 0 || (p.last() == w.After+1 && offset+n <= w.Delivered) {
					offset += n // the piece has nothing that the watcher still needs
					continue
				}
			}
			if !v.meter.Pace(itemSteps * int64(len(p.changes))) {
				return Events{}, v.meter.Err()
			}
			unpacked := p.unpack()
			out.Found = unpacked.eventsFor(w, at)
			if len(out.Found) == 0 {
				continue
			}
			out.Pinned = unpacked
			if !isLast {
				out.Seen = p.last()
			}
			if p.isPiece {
				e := &out.Found[0]
				e.Offset = offset
				concerned := func(p *part) bool { return p.countIn(w.Key, w.End, v.meter) > 0 }
				e.Partial = slices.ContainsFunc(parts[k+1:], concerned)
				if e.Partial {
					out.Seen = e.Revision - 1
				}
			}
			return out, v.meter.Err()
		}
	}
	return out, cmp.Or(err, v.meter.Err())
}

// Changes returns the runs with changes after revision at: at most limit, in the memory of buf. They have all changes
// up to revision seen. The first run may also have earlier ones. The error is that of [Compacted].
func (v *ReadView) Changes(at kv.Revision, limit int, buf []*Run) (runs []*Run, seen kv.Revision, err error) {
	if at >= v.revision {
		return buf[:0], at, nil // the watcher may come from a replica that was ahead of this one
	}
	if at+1 < v.history.from { // [ReadView.Resume] may still know a later revision to begin with
		return nil, at, Compacted(v.history.from)
	}
	runs, tail := v.history.runsAfter(at, limit, buf)
	if len(runs) == limit {
		return runs, runs[limit-1].last(), nil
	}
	if len(tail) > 0 {
		runs = append(runs, &v.tail)
	}
	return runs, v.revision, nil
}

// Resume returns the revision after which a watch must read the history, if it has seen everything up to at. Usually
// that is at itself. If at is before the history and nothing in the watched range has changed in between, it is the
// revision just before the history. Otherwise the error is that of [Compacted]. A new watch also gets that error if
// it begins before a compaction that a client asked for.
func (v MeteredReadView) Resume(w *kv.WatchRequest, at kv.Revision) (kv.Revision, error) {
	from := v.history.from
	if at+1 >= from {
		return at, nil
	}
	switch {
	case w.Delivered > 0, // the rest of a revision is missing
		!w.Resumed && at+1 < v.history.clientFrom,
		at+1 < v.history.tombstones.completeFrom, // a deletion may have been dropped
		v.history.tombstones.anyAfter(w.Key, w.End, at, v.meter),
		v.changedBefore(from, w.Key, w.End, at):
		return at, Compacted(from)
	}
	return from - 1, v.meter.Err()
}

// changedBefore reports whether a key of the range was written after revision at, but before the history begins at
// from. Such an entry is still in the tree, or else a change in the history has replaced it.
func (v MeteredReadView) changedBefore(from kv.Revision, key, end string, at kv.Revision) (found bool) {
	missed := func(p *packed) bool {
		found = p.mod() > at && p.mod() < from
		return !found && v.meter.Pace(1+sizeSteps(p.keySize()))
	}
	v.ascend(key, end, missed)
	for !found && v.meter.Err() == nil {
		base, added := v.history.base.extend(v.ReadView)
		if base != nil {
			ascend(base, key, end, missed)
			break
		}
		v.meter.Pace(changeSteps * int64(added))
	}
	return found
}

// baseEntries caches the entries from before the history that a change in the history has replaced or deleted. All
// views with the same beginning of the history share it. The first watch that needs it builds it, and later ones
// extend it. Searching the whole history for each of thousands of watches would take minutes.
type baseEntries struct {
	mu   sync.Mutex  // guards the fields below
	tree *entries    // nil until it is needed; readers get a copy, so they need no lock
	upTo kv.Revision // tree covers the changes up to this revision
}

// extend returns a tree that covers at least the changes of v. If some are missing, it adds the next run instead, and
// returns nil and the number of its changes. So a watch can pause or end in between, and the next one goes on from there.
func (b *baseEntries) extend(v *ReadView) (tree *entries, added int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.tree == nil {
		b.tree = newEntries()
	}
	if b.upTo >= v.revision {
		return b.tree.Copy(), 0
	}
	runs, changes := v.history.runsAfter(b.upTo, 1, nil)
	b.upTo = v.revision
	if len(runs) > 0 {
		changes, b.upTo = runs[0].changes, runs[0].last()
	}
	for _, c := range changes {
		if c.before != nil && c.before.mod() < v.history.from {
			b.tree.Set(c.before)
		}
	}
	return nil, len(changes)
}

// partChanges is how many changes of a large revision are unpacked together.
const partChanges = 1024

// part is the unit in which the changes of a run are unpacked: whole revisions, or a piece of one large revision.
type part struct {
	run            *Run
	changes        []change
	isPiece        bool
	minKey, maxKey string // the bounds of a piece's keys, by which most watchers can skip it

	mu       sync.Mutex // guards unpacked
	unpacked weak.Pointer[Changes]
}

// split returns the parts of a run. Only the last revision of a run can be large, because a long tail becomes a run
// before the next revision is added.
func (r *Run) split() []*part {
	r.once.Do(func() {
		whole := r.changes
		if len(whole) > 2*partChanges {
			large := changesAfter(whole, r.last()-1)
			whole = whole[:len(whole)-len(large)]
			for piece := range slices.Chunk(large, partChanges) {
				first := piece[0].after.key()
				p := &part{run: r, changes: piece, isPiece: true, minKey: first, maxKey: first}
				for _, c := range piece {
					p.minKey, p.maxKey = min(p.minKey, c.after.key()), max(p.maxKey, c.after.key())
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

// ChangedKeys yields inclusive ranges that cover all keys that the run changed after revision at. Each range is a
// single key, except for a large revision, which is summarized by the bounds of its pieces.
func (r *Run) ChangedKeys(at kv.Revision) iter.Seq2[string, string] {
	return func(yield func(first, last string) bool) {
		for _, p := range r.split() {
			if p.isPiece {
				if p.last() > at && !yield(p.minKey, p.maxKey) {
					return
				}
				continue
			}
			for _, c := range changesAfter(p.changes, at) {
				if key := c.after.key(); !yield(key, key) {
					return
				}
			}
		}
	}
}

// priorEntries returns the run's cache of that name, and builds it if no watcher holds it.
func (r *Run) priorEntries() *priorEntries {
	r.mu.Lock()
	defer r.mu.Unlock()
	if o := r.prior.Value(); o != nil {
		return o
	}
	all := make(priorEntries, len(r.changes))
	for _, c := range r.changes {
		at := changeKey{c.revision(), c.after.key()}
		if _, again := all[at]; !again {
			all[at] = c.before
		}
	}
	r.prior = weak.Make(&all)
	return &all
}

// priorEntries has, for each revision and key of a run, the entry before that revision. One transaction can change a
// key several times, and watchers want the entry from before the whole transaction.
type priorEntries map[changeKey]*packed

type changeKey struct {
	at  kv.Revision
	key string
}

func (p *part) last() kv.Revision { return p.changes[len(p.changes)-1].revision() }

// countIn returns how many changes of a piece are in a range, without unpacking them. The result is meaningless
// once the meter has stopped.
func (p *part) countIn(key, end string, meter *Meter) (n int) {
	switch {
	case !meter.Pace(1):
		return 0
	case kv.Covers(key, end, p.minKey) && kv.Covers(key, end, p.maxKey):
		return len(p.changes)
	case key > p.maxKey || (end != "" && end != kv.NoEnd && end <= p.minKey):
		return 0
	}
	meter.Pace(int64(len(p.changes)))
	for _, c := range p.changes {
		if kv.Covers(key, end, c.after.key()) {
			n++
		}
	}
	return n
}

// unpack returns the changes as events. It reuses an earlier result as long as any watcher holds that.
func (p *part) unpack() *Changes {
	p.mu.Lock()
	defer p.mu.Unlock()
	if unpacked := p.unpacked.Value(); unpacked != nil {
		return unpacked
	}
	unpacked := &Changes{keys: make([]string, len(p.changes))}
	p.unpacked = weak.Make(unpacked)
	entries := make([]*kv.Entry, 2*len(p.changes))
	after, before := entries[:len(p.changes):len(p.changes)], entries[len(p.changes):]
	begin := 0
	for i, c := range p.changes {
		after[i], before[i] = c.after.entry(), c.before.entry()
		unpacked.keys[i] = after[i].Key
		if after[i].Mod != after[begin].Mod {
			unpacked.events = append(unpacked.events, eventOf(after[begin:i:i], before[begin:i:i]))
			begin = i
		}
		if before[i] != nil && before[i].Mod == after[i].Mod { // the transaction has changed this key before
			if unpacked.prior == nil {
				unpacked.prior = p.run.priorEntries()
			}
			before[i] = (*unpacked.prior)[changeKey{after[i].Mod, after[i].Key}].entry()
		}
	}
	unpacked.events = append(unpacked.events, eventOf(after[begin:], before[begin:]))
	slices.Sort(unpacked.keys)
	return unpacked
}

func eventOf(after, before []*kv.Entry) kv.Event {
	return kv.Event{Revision: after[0].Mod, Entries: after, Before: before}
}

// Changes is the unpacked form of a part of the history. It is immutable. Watchers share it for as long as one of
// them holds a pointer to it.
type Changes struct {
	keys   []string // the changed keys, sorted; they show most watchers of a busy map that no event concerns them
	events []kv.Event
	prior  *priorEntries // held only to keep the run's cache alive for the next part
}

// eventsFor returns the events after revision at, reduced to what the watch asks for.
func (c *Changes) eventsFor(w *kv.WatchRequest, at kv.Revision) (events []kv.Event) {
	if !touches(c.keys, w.Key, w.End) {
		return nil
	}
	for _, e := range c.events {
		if e.Revision <= at {
			continue
		}
		if !w.Before {
			e.Before = nil
		}
		e = filterEvent(e, w.Key, w.End)
		if len(e.Entries) > 0 {
			events = append(events, e)
		}
	}
	return events
}

// filterEvent returns an event with only the changes of a range.
func filterEvent(e kv.Event, key, end string) kv.Event {
	outside := func(e *kv.Entry) bool { return !kv.Covers(key, end, e.Key) }
	if !slices.ContainsFunc(e.Entries, outside) {
		return e // no copy is needed, because events are immutable
	}
	filtered := kv.Event{Revision: e.Revision}
	for i, entry := range e.Entries {
		if outside(entry) {
			continue
		}
		filtered.Entries = append(filtered.Entries, entry)
		if e.Before != nil {
			filtered.Before = append(filtered.Before, e.Before[i])
		}
	}
	return filtered
}

// touches reports whether one of the sorted keys is in the range from key up to end.
func touches(keys []string, key, end string) bool {
	i, _ := slices.BinarySearch(keys, key)
	return i < len(keys) && kv.Covers(key, end, keys[i])
}
