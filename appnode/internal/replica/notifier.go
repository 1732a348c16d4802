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
	// After each pass, the notifier sleeps for minNotifyDelay plus notifyDelayPerWatcher for each watcher it woke. This
	// bounds the CPU share of watchers and batches the commits made in the meantime.
	minNotifyDelay        = time.Millisecond
	notifyDelayPerWatcher = 5 * time.Microsecond
	// wakeGroupSize is the number of watchers the notifier wakes before yielding to other goroutines.
	wakeGroupSize = 32
	// sweepInterval is the interval between periodic calls to [notifier.sweep].
	sweepInterval = time.Second
	// progressPerSweep limits how many idle watchers a periodic sweep wakes solely because the map has advanced.
	progressPerSweep = 64
)

// notifier wakes idle watchers whose keys have changed. Publishing a state only signals the notifier goroutine, which
// looks up each changed key in an index of idle watchers, so a write incurs no cost for watchers it does not affect.
//
// Invariant: no change up to scannedRev affects an idle watcher. An idle watcher can therefore report progress up to
// scannedRev without reading anything, however long it has slept. To maintain the invariant, a watcher may become idle
// only after reading at least up to scannedRev. Otherwise the notifier could pass a change while the watcher was still
// processing an older state, and would never wake it for that change.
//
// A client, however, resumes from the last revision reported to it. Notifying every client every second would cost more
// than the writes themselves, so [notifier.sweep] selects which watchers report progress before their timers fire.
//
// The history is read without holding mu or the core lock.
type notifier struct {
	view     func() *store.ReadView // returns the published state
	dirty    wake.Notifier          // signaled when a new state is published
	joined   wake.Notifier          // signaled when the first watcher joins, to start the sweeps
	watchers atomic.Int32           // mirrors len(waiters), so that notify needs no lock

	// mu guards the fields below, as well as each waiter's readRev and idle. It is never held while blocking.
	mu      sync.Mutex
	waiters waiterSet
	// index maps each range watched by an idle watcher to the waiterSet for that range.
	index      adt.IntervalTree
	scannedRev kv.Revision // no change up to this revision affects an idle watcher
	closed     bool
}

// waiterSet is a set of watchers.
type waiterSet map[*waiter]struct{}

// waiter is the notifier's entry for one watcher.
type waiter struct {
	keys    adt.Interval  // the watched range
	wake    wake.Notifier // signaled when the range may have changed, progress is due, or the replica has stopped
	readRev kv.Revision   // the watcher has read all changes up to this revision
	idle    bool          // the watcher is in the index and reads nothing until woken

	reportedRev atomic.Uint64 // the revision from which the watcher's caller would resume
	progressDue atomic.Bool   // the watcher should report progress without waiting for its timer
}

func (w *waiter) setReported(at kv.Revision) { w.reportedRev.Store(uint64(at)) }

// keyInterval converts a key range, as defined by [kv.Covers], to an interval. Package adt sorts the empty string after
// all keys.
func keyInterval(key, end string) adt.Interval {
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

// notify signals that a new state has been published. It never blocks.
func (n *notifier) notify() {
	if n.watchers.Load() == 0 {
		return
	}
	n.dirty.Notify()
}

// run wakes watchers until ctx is done. isDetached is [Replica.isDetached].
func (n *notifier) run(ctx context.Context, isDetached func() bool) {
	var sweepDue <-chan time.Time // nil while there are no watchers
	var oldest kv.Revision        // start of the history at the last scan
	for {
		if sweepDue == nil && n.watchers.Load() > 0 {
			sweepDue = time.After(sweepInterval)
		}
		var toWake []*waiter
		select {
		case <-ctx.Done():
			return
		case <-n.joined:
			continue
		case <-sweepDue:
			toWake, sweepDue = n.sweep(isDetached(), progressPerSweep), nil
		case <-n.dirty:
			// Read the history bound first, so that the scan reaches at least that revision.
			from, _ := n.view().History()
			toWake = n.findAffected()
			if from != oldest { // Until a watcher reports progress, its client may be unable to resume.
				toWake, oldest = append(toWake, n.sweep(false, 0)...), from
			}
		}
		for i, w := range toWake {
			w.wake.Notify()
			if i%wakeGroupSize == wakeGroupSize-1 {
				runtime.Gosched()
			}
		}
		_ = wake.Sleep(ctx, minNotifyDelay+time.Duration(len(toWake))*notifyDelayPerWatcher)
	}
}

// findAffected scans the changes up to the published state. It returns the idle watchers that may be affected and marks
// them as active.
func (n *notifier) findAffected() (toWake []*waiter) {
	view := n.view()
	changed := changedKeys(view, n.advance(view.Revision()))

	n.mu.Lock()
	defer n.mu.Unlock()
	for _, keys := range changed {
		// Remove each matched range from the index, so that further changes within it cost nothing. Deletion moves
		// values between tree nodes, so copy the matches first.
		var matches []adt.IntervalValue
		n.index.Visit(keys, func(match *adt.IntervalValue) bool {
			matches = append(matches, *match)
			return true
		})
		for _, match := range matches {
			n.index.Delete(match.Ivl)
			for w := range entryWaiters(&match) {
				w.readRev, w.idle = max(w.readRev, n.scannedRev), false
				toWake = append(toWake, w)
			}
		}
	}
	n.scannedRev = max(n.scannedRev, view.Revision())
	return toWake
}

// entryWaiters returns the watchers stored in an index entry.
func entryWaiters(entry *adt.IntervalValue) waiterSet {
	waiters, _ := entry.Val.(waiterSet)
	return waiters
}

// changedKeys returns ranges covering every key that changed in view after revision at.
func changedKeys(view *store.ReadView, at kv.Revision) (changed []adt.Interval) {
	for at < view.Revision() {
		runs, scanned, err := view.Changes(at, maxRunsPerScan, nil)
		if err != nil { // Compacted. Each watcher must check whether it missed a change.
			return []adt.Interval{keyInterval("", kv.NoEnd)}
		}
		for _, r := range runs {
			for first, last := range r.ChangedKeys(at) {
				changed = append(changed, keyInterval(first, kv.After(last)))
			}
		}
		at = scanned
	}
	return changed
}

// advance returns the revision after which the scan must start. If no watcher is idle, it skips ahead to current.
func (n *notifier) advance(current kv.Revision) kv.Revision {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.index.Len() == 0 {
		n.scannedRev = max(n.scannedRev, current)
	}
	return n.scannedRev
}

// sweep marks and returns the idle watchers that should report progress now:
//
//   - all of them if the replica is detached, so that they fail and their clients move to another replica;
//   - those whose reported revision has been compacted, because a client resuming from it could get a compacted error
//     despite having missed nothing;
//   - up to budget others that are behind, so that a small number of watchers stay current at a fixed cost.
func (n *notifier) sweep(detached bool, budget int) (toWake []*waiter) {
	from, _ := n.view().History()
	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		reported := kv.Revision(w.reportedRev.Load())
		lagging := reported < max(w.readRev, n.scannedRev)
		switch {
		case !w.idle:
			continue
		case detached, lagging && reported+1 < from:
		case lagging && budget > 0:
			budget--
		default:
			continue
		}
		w.progressDue.Store(true)
		toWake = append(toWake, w)
	}
	return toWake
}

// join registers a watcher for a key range that has read all changes up to at. The watcher is initially active.
func (n *notifier) join(key, end string, at kv.Revision) (*waiter, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil, errClosed
	}
	w := &waiter{keys: keyInterval(key, end), readRev: at, wake: wake.NewNotifier()}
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

// progress returns the revision up to which w has read all relevant changes, and reports whether w is idle.
func (n *notifier) progress(w *waiter) (at kv.Revision, idle bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return 0, false, errClosed
	}
	if w.idle {
		return max(w.readRev, n.scannedRev), true, nil
	}
	return w.readRev, false, nil
}

// setProgress records that w has read all changes up to at. w becomes idle if it reached the end of its read view
// (upToDate) and the notifier has not scanned further in the meantime.
func (n *notifier) setProgress(w *waiter, at kv.Revision, upToDate bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	w.readRev = at
	idle := upToDate && at >= n.scannedRev && !n.closed
	if idle && n.index.Len() == 0 { // Skip earlier changes: they affect no one and may be numerous.
		n.scannedRev = max(n.scannedRev, min(at, n.view().Revision()))
	}
	n.setIdle(w, idle)
}

// setIdle adds w to the index or removes it. The caller must hold mu.
func (n *notifier) setIdle(w *waiter, idle bool) {
	if w.idle == idle {
		return
	}
	w.idle = idle
	switch entry := n.index.Find(w.keys); {
	case entry == nil:
		n.index.Insert(w.keys, waiterSet{w: {}})
	case idle:
		entryWaiters(entry)[w] = struct{}{}
	case len(entryWaiters(entry)) == 1:
		n.index.Delete(w.keys)
	default:
		delete(entryWaiters(entry), w)
	}
}

// close terminates all watches.
func (n *notifier) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	for w := range n.waiters {
		n.setIdle(w, false)
		w.wake.Notify()
	}
}
