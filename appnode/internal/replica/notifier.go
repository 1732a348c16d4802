package replica

import (
	"cmp"
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/pkg/v3/adt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

const (
	// After each pass, the notifier sleeps for minNotifyDelay, plus notifyDelayPerWatcher for each watcher that it
	// has woken. So watchers take only a part of the CPU, and get the commits of that time together.
	minNotifyDelay        = time.Millisecond
	notifyDelayPerWatcher = 5 * time.Microsecond
	// wakeGroupSize is how many watchers the notifier wakes before it yields to other goroutines.
	wakeGroupSize = 32
	// sweepInterval is the time between two periodic calls of [notifier.sweep].
	sweepInterval = time.Second
	// progressPerSweep is how many idle watchers a periodic sweep wakes only because the map has advanced.
	progressPerSweep = 64
)

// notifier wakes the idle watchers whose keys have changed. Publishing a state only signals the notifier's goroutine,
// which looks up each changed key in an index of the idle watchers. A write therefore costs nothing for the watchers
// that it does not affect.
//
// The invariant is that no change up to scanned concerns an idle watcher. So an idle watcher can report progress up to
// there without reading anything, however long it has slept. To keep the invariant, a watcher may become idle only if
// it has read at least up to scanned. Otherwise the notifier could have passed a change while the watcher was still
// busy with an older state, and would never wake it for that change.
//
// A client, however, resumes from the last revision that it was told. Telling every client each second would cost more
// than the writes do, so [notifier.sweep] selects the watchers that report progress before their timers fire.
//
// The history is read without mu or the core's lock.
type notifier struct {
	view     func() *store.ReadView // returns the published state
	dirty    wake.Notifier          // signaled when a new state is published
	joined   wake.Notifier          // signaled when the first watcher joins, to start the sweeps
	watchers atomic.Int32           // mirrors len(waiters), so that ring needs no lock

	// mu guards the fields below, and seen and idle of each waiter. Nothing blocks under it.
	mu      sync.Mutex
	waiters waiterSet
	// index maps each range that an idle watcher watches to the waiterSet of those watchers.
	index   adt.IntervalTree
	scanned kv.Revision // no change up to here concerns an idle watcher
	closed  bool
}

// waiterSet is a set of watchers.
type waiterSet map[*waiter]struct{}

// waiter is the notifier's entry for one watcher.
type waiter struct {
	keys adt.Interval  // the watched range
	wake wake.Notifier // signaled when the range may have changed, progress is due, or the replica has stopped
	seen kv.Revision   // the watcher has read all changes up to here
	idle bool          // the watcher is in the index, and reads nothing until it is woken

	reported    atomic.Uint64 // the revision from which the watcher's caller would resume
	progressDue atomic.Bool   // the watcher should report progress without waiting for its timer
}

func (w *waiter) setReported(at kv.Revision) { w.reported.Store(uint64(at)) }

// intervalOf converts a range, as [kv.Covers] defines it. Package adt sorts the empty string after all keys.
func intervalOf(key, end string) adt.Interval {
	switch end {
	case "":
		end = kv.After(key)
	case kv.NoEnd:
		end = ""
	}
	return adt.NewStringAffineInterval(cmp.Or(key, kv.After("")), end)
}

func newNotifier(view func() *store.ReadView) *notifier {
	return &notifier{
		view: view, dirty: wake.NewNotifier(), joined: wake.NewNotifier(),
		waiters: waiterSet{}, index: adt.NewIntervalTree(),
	}
}

// notify reports that a new state is published. It never blocks.
func (n *notifier) notify() {
	if n.watchers.Load() == 0 {
		return
	}
	n.dirty.Notify()
}

// run wakes watchers until ctx is done. isDetached is [Replica.isDetached].
func (n *notifier) run(ctx context.Context, isDetached func() bool) {
	var sweepDue <-chan time.Time // nil while there are no watchers
	var oldest kv.Revision        // where the history began at the last scan
	for {
		if sweepDue == nil && n.watchers.Load() > 0 {
			sweepDue = time.After(sweepInterval)
		}
		var found []*waiter
		select {
		case <-ctx.Done():
			return
		case <-n.joined:
			continue
		case <-sweepDue:
			found, sweepDue = n.sweep(isDetached(), progressPerSweep), nil
		case <-n.dirty:
			// The history is read first, so that the scan reaches at least the revision at which it begins.
			from, _ := n.view().History()
			found = n.findAffected()
			if from != oldest { // Until a watcher reports progress, its client may be unable to resume.
				found, oldest = append(found, n.sweep(false, 0)...), from
			}
		}
		for i, w := range found {
			w.wake.Notify()
			if i%wakeGroupSize == wakeGroupSize-1 {
				runtime.Gosched()
			}
		}
		_ = wake.Sleep(ctx, minNotifyDelay+time.Duration(len(found))*notifyDelayPerWatcher)
	}
}

// findAffected scans the changes up to the published state. It returns the idle watchers that they may concern, which
// are then no longer idle.
func (n *notifier) findAffected() (found []*waiter) {
	view := n.view()
	changed := changedKeys(view, n.advance(view.Revision()))

	n.mu.Lock()
	defer n.mu.Unlock()
	for _, keys := range changed {
		// A matched range leaves the index, so that further changes in it cost nothing. Deleting from the tree moves
		// values between its nodes, so the matches are copied first.
		var matches []adt.IntervalValue
		n.index.Visit(keys, func(match *adt.IntervalValue) bool {
			matches = append(matches, *match)
			return true
		})
		for _, match := range matches {
			n.index.Delete(match.Ivl)
			for w := range waitersOf(&match) {
				w.seen, w.idle = max(w.seen, n.scanned), false
				found = append(found, w)
			}
		}
	}
	n.scanned = max(n.scanned, view.Revision())
	return found
}

// waitersOf returns the watchers of an entry of the index.
func waitersOf(entry *adt.IntervalValue) waiterSet {
	waiters, _ := entry.Val.(waiterSet)
	return waiters
}

// changedKeys returns ranges that cover all keys that changed in view after revision at.
func changedKeys(view *store.ReadView, at kv.Revision) (changed []adt.Interval) {
	for at < view.Revision() {
		runs, seen, err := view.Changes(at, maxRunsPerScan, nil)
		if err != nil { // The history is compacted. Each watcher finds out whether it has missed a change.
			return []adt.Interval{intervalOf("", kv.NoEnd)}
		}
		for _, r := range runs {
			for first, last := range r.ChangedKeys(at) {
				changed = append(changed, intervalOf(first, kv.After(last)))
			}
		}
		at = seen
	}
	return changed
}

// advance returns the revision after which the scan must begin. If no watcher is idle, it skips to the revision now.
func (n *notifier) advance(now kv.Revision) kv.Revision {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.index.Len() == 0 {
		n.scanned = max(n.scanned, now)
	}
	return n.scanned
}

// sweep returns the idle watchers that should report progress now, and marks them:
//
//   - all of them if the replica is detached, so that they fail and their clients move to another replica;
//   - those whose reported revision has left the history, because a client that resumed from it could get the error
//     compacted although it has missed nothing;
//   - up to budget others that are behind, so that a few watchers are always current, at a fixed cost.
func (n *notifier) sweep(detached bool, budget int) (found []*waiter) {
	from, _ := n.view().History()
	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		reported := kv.Revision(w.reported.Load())
		isBehind := reported < max(w.seen, n.scanned)
		switch {
		case !w.idle:
			continue
		case detached, isBehind && reported+1 < from:
		case isBehind && budget > 0:
			budget--
		default:
			continue
		}
		w.progressDue.Store(true)
		found = append(found, w)
	}
	return found
}

// join adds a watcher of a range that has read all changes up to at. It is not idle yet.
func (n *notifier) join(key, end string, at kv.Revision) (*waiter, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil, errClosed
	}
	w := &waiter{keys: intervalOf(key, end), seen: at, wake: wake.NewNotifier()}
	n.waiters[w] = struct{}{}
	if n.watchers.Add(1) == 1 {
		n.joined.Notify()
	}
	return w, nil
}

func (n *notifier) leave(w *waiter) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.setIdle(w, false)
	delete(n.waiters, w)
	n.watchers.Add(-1)
}

// progress returns the revision up to which a watcher has read all that concerns it, and whether it is idle.
func (n *notifier) progress(w *waiter) (at kv.Revision, idle bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return 0, false, errClosed
	}
	if w.idle {
		return max(w.seen, n.scanned), true, nil
	}
	return w.seen, false, nil
}

// setProgress notes that a watcher has read all changes up to at. The watcher becomes idle if that was the end of its
// state (upToDate), and the notifier has not scanned further in the meantime.
func (n *notifier) setProgress(w *waiter, at kv.Revision, upToDate bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	w.seen = at
	idle := upToDate && at >= n.scanned && !n.closed
	if idle && n.index.Len() == 0 { // Earlier changes concern nobody, and may be many after a time without watchers.
		n.scanned = max(n.scanned, min(at, n.view().Revision()))
	}
	n.setIdle(w, idle)
}

// setIdle adds a watcher to the index or removes it. The caller must hold mu.
func (n *notifier) setIdle(w *waiter, idle bool) {
	if w.idle == idle {
		return
	}
	w.idle = idle
	switch entry := n.index.Find(w.keys); {
	case entry == nil:
		n.index.Insert(w.keys, waiterSet{w: {}})
	case idle:
		waitersOf(entry)[w] = struct{}{}
	case len(waitersOf(entry)) == 1:
		n.index.Delete(w.keys)
	default:
		delete(waitersOf(entry), w)
	}
}

// close ends every watch.
func (n *notifier) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	for w := range n.waiters {
		n.setIdle(w, false)
		w.wake.Notify()
	}
}
