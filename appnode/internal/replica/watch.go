package replica

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// This file has watches. They work in every role, because they read only the published state.
//
// A watcher has no queue of events. It keeps the revision that it has reached, and reads the later changes from the
// history of the published state, in its caller's goroutine. Queueing each event for each watcher at the commit would
// be the obvious way. But a commit would then take longer with every watcher, and a slow client would either need
// unbounded memory or lose events. Here a slow watcher fails only if the history is compacted past its revision.
//
// A watcher that has read everything becomes idle, and the notifier wakes it. Publishing a state only rings the
// notifier's bell. The notifier's goroutine then collects the keys that have changed, and wakes the idle watchers
// whose ranges have one of them.
//
// The invariant is that no change up to notifier.scanned concerns an idle watcher. So an idle watcher can report
// progress up to there without reading anything. To keep the invariant, a watcher may become idle only if it has read
// at least up to scanned. Otherwise the notifier could have passed a change while the watcher was still busy with an
// older state, and would never wake it for that change.
//
// The number of watchers has no limit here. Each protocol charges a watch to its caller's account before it opens one.
//
// The notifier's mutex guards scanned and the waiters. The history is read without this mutex or the core's lock. See
// pkg/kv/DESIGN.md, section 5.

const (
	// After each pass, the notifier sleeps for minNotifyDelay, plus notifyDelayPerWatcher for each watcher that it
	// has woken. So watchers take only a part of the CPU, and get the commits of that time together.
	minNotifyDelay        = time.Millisecond
	notifyDelayPerWatcher = 5 * time.Microsecond
	// wakeGroupSize is how many watchers the notifier wakes before it yields to other goroutines.
	wakeGroupSize = 32
	// maxRunsPerScan bounds the runs of changes that are read from the history at once.
	maxRunsPerScan = 256
)

// errClosed means that the replica has ended.
var errClosed = errors.New("the replica has ended")

// watcher implements [kv.Watcher]. It is for one goroutine.
type watcher struct {
	r       *Replica
	request kv.WatchRequest // moves on with the events that are returned
	waiter  *waiter
	// unread has the events that are read and not returned yet. The pointer is weak, because they keep the values of a whole
	// part of the history in memory, and the caller is charged only for the event that it has got.
	unread weak.Pointer[store.Events]
	timer  *time.Timer
	runs   []*store.Run // a buffer for collect
}

// Watch implements [kv.Service]. It refuses a revision that the map has not reached. The error's code is compacted if
// changes of the range after that revision are no longer kept.
func (r *Replica) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	if err := w.Check(); err != nil {
		return nil, err
	}
	if w.After > r.published.view.Load().Revision() {
		// This replica may only be behind. A linearizable read shows what the map has reached.
		view, err := r.readState(ctx, kv.Linearizable, 0)
		if err != nil {
			return nil, err
		}
		if now := view.Revision(); w.After > now {
			return nil, problem.Errorf(problem.FutureRevision,
				"revision %s is still to come: the map is at %s", w.After, now)
		}
	}
	after := max(w.After, kv.Empty) // No revision is older than the empty map.
	work := r.beginRead(ctx)
	after, err := work.on(r.published.view.Load()).Resume(w, after)
	work.end()
	if err != nil {
		return nil, err
	}
	waiter, err := r.published.notifier.join(w.Key, w.End, after)
	if err != nil {
		return nil, r.watchError(err)
	}
	timer := time.NewTimer(0)
	timer.Stop()
	resumed := *w
	resumed.Resumed = true
	return &watcher{r: r, request: resumed, waiter: waiter, timer: timer}, nil
}

// watchError translates errClosed into an error with which the client goes on at another node.
func (r *Replica) watchError(err error) error {
	if errors.Is(err, errClosed) {
		return problem.RetryLater(problem.NoPrimary,
			"%s is stopping: go on with the last revision at another node", r.opts.Name)
	}
	return err
}

// Next implements [kv.Watcher]. An event has at most a page of changes, and keeps no others in memory.
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	w.timer.Reset(quiet)
	defer w.timer.Stop()
	var events store.Events
	if unread := w.unread.Value(); unread != nil {
		events = *unread
	} else if w.unread != (weak.Pointer[store.Events]{}) { // The events were collected as garbage, and must be read again.
		w.r.published.notifier.setProgress(w.waiter, w.request.After, false)
	}
	for timedOut := false; ; {
		if next, ok := w.take(&events); ok {
			return next, nil
		}
		at, idle, err := w.r.published.notifier.progress(w.waiter)
		switch {
		case err != nil:
			return kv.Event{}, w.r.watchError(err)
		case !idle:
			if events, err = w.collect(ctx, at); err != nil {
				return kv.Event{}, err
			}
			continue
		case timedOut:
			// A replica without a primary gets no changes. Progress from it would hide that the watch is stuck.
			if !w.r.core.serving.Load() && !w.r.standby.connected.Load() {
				return kv.Event{}, problem.RetryLater(problem.NotPrimary,
					"%s follows no primary at present: go on at another node", w.r.opts.Name)
			}
			return kv.Event{Revision: at}, nil
		}
		events = store.Events{} // An idle watcher holds no events.
		select {
		case <-w.waiter.wake:
		case <-w.timer.C:
			timedOut = true
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
}

// take returns the first page of events that is new to the caller, if there is one. It leaves the rest in unread.
func (w *watcher) take(events *store.Events) (next kv.Event, ok bool) {
	for !ok && len(events.Found) > 0 {
		next, events.Found[0] = events.Found[0].Cut(kv.PageBytes)
		if len(events.Found[0].Entries) == 0 {
			events.Found = events.Found[1:]
		}
		ok = w.request.Take(&next)
	}
	switch unread := w.unread.Value(); {
	case len(events.Found) == 0:
		w.unread = weak.Pointer[store.Events]{}
	case unread != nil:
		*unread = *events
	default:
		w.unread = weak.Make(new(*events))
	}
	next.Entries, next.Before = slices.Clone(next.Entries), slices.Clone(next.Before) // They share an array with the rest.
	return next, ok
}

// collect reads the next events after the revision at. If that reaches the end of the published state, the
// watcher may become idle.
func (w *watcher) collect(ctx context.Context, at kv.Revision) (store.Events, error) {
	if at > w.request.After {
		w.request.After, w.request.Passed = at, 0
	}
	view := w.r.published.view.Load()
	work := w.r.beginRead(ctx)
	defer work.end()
	events, err := work.on(view).Watch(&w.request, maxRunsPerScan, &w.runs)
	if err != nil {
		return store.Events{}, cmp.Or(ctx.Err(), err)
	}
	w.r.published.notifier.setProgress(w.waiter, events.Seen, events.Seen >= view.Revision())
	return events, nil
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {
	w.timer.Stop()
	w.r.published.notifier.leave(w.waiter)
}

// notifier wakes the idle watchers whose keys have changed.
type notifier struct {
	view     func() *store.View // returns the published state
	dirty    wake.Bell          // rung when a new state is published
	watchers atomic.Int32       // mirrors len(waiters), so that ring needs no lock

	// mu guards the fields below, and seen and idle of each waiter. Nothing blocks under it.
	mu      sync.Mutex
	waiters map[*waiter]struct{}
	scanned kv.Revision // no change up to here concerns an idle watcher
	closed  bool
}

// waiter is the notifier's entry for one watcher.
type waiter struct {
	key, end string      // the watched range
	wake     wake.Bell   // rung when the range may have changed, or the replica has ended
	seen     kv.Revision // the watcher has read all changes up to here
	idle     bool        // the watcher reads nothing until it is woken
}

func newNotifier(view func() *store.View) *notifier {
	return &notifier{view: view, dirty: wake.NewBell(), waiters: map[*waiter]struct{}{}}
}

// ring reports that a new state is published. It never blocks.
func (n *notifier) ring() {
	if n.watchers.Load() == 0 {
		return
	}
	n.dirty.Ring()
}

// run wakes watchers until ctx ends.
func (n *notifier) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-n.dirty:
		}
		found, runs := n.findAffected()
		for i, w := range found {
			w.wake.Ring()
			if i%wakeGroupSize == wakeGroupSize-1 {
				runtime.Gosched()
			}
		}
		_ = wake.Sleep(ctx, minNotifyDelay+time.Duration(len(found))*notifyDelayPerWatcher)
		runtime.KeepAlive(runs) // The woken watchers share the changes while these are in memory.
	}
}

// findAffected scans the changes up to the published state. It returns the idle watchers that they may concern, which
// are then no longer idle, and the memory of the changes.
func (n *notifier) findAffected() (found []*waiter, changes []*store.Changes) {
	view := n.view()
	from := n.advance(view.Revision())
	var keys []string
	all := false
	for at := from; at < view.Revision(); {
		runs, seen, err := view.Changes(at, maxRunsPerScan, nil)
		if err != nil {
			all = true // The history is compacted. Each watcher finds out whether it has missed a change.
			break
		}
		for _, r := range runs {
			of, kept, large := r.Keys()
			changes = append(changes, kept)
			keys = append(keys, of...)
			all = all || large // The keys of a large run are not listed.
		}
		at = seen
	}
	slices.Sort(keys)

	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		if w.idle && (all || store.Touches(keys, w.key, w.end)) {
			w.seen, w.idle = max(w.seen, from), false
			found = append(found, w)
		}
	}
	n.scanned = max(from, view.Revision())
	return found, changes
}

// advance skips the changes that all idle watchers have read, up to the revision now, and returns where the scan must
// begin. After a time without watchers, that saves scanning the changes of that time.
func (n *notifier) advance(now kv.Revision) kv.Revision {
	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		if w.idle {
			now = min(now, w.seen)
		}
	}
	n.scanned = max(n.scanned, now)
	return n.scanned
}

// join adds a watcher of a range that has read all changes up to at. It is not idle yet.
func (n *notifier) join(key, end string, at kv.Revision) (*waiter, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil, errClosed
	}
	w := &waiter{key: key, end: end, seen: at, wake: wake.NewBell()}
	n.waiters[w] = struct{}{}
	n.watchers.Add(1)
	return w, nil
}

func (n *notifier) leave(w *waiter) {
	n.mu.Lock()
	defer n.mu.Unlock()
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
// state (upToDate), and the notifier has not scanned further meanwhile.
func (n *notifier) setProgress(w *waiter, at kv.Revision, upToDate bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	w.seen = at
	w.idle = upToDate && at >= n.scanned && !n.closed
}

// close ends every watch.
func (n *notifier) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	for w := range n.waiters {
		w.idle = false
		w.wake.Ring()
	}
}
