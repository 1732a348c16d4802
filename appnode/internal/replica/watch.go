package replica

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
)

// Bounds of the watches.
const (
	maxWatchers = 10_000
	// maxWatchersOfOne bounds those of one client, at all processes that pass its requests on.
	maxWatchersOfOne = maxWatchers / 2
	// After new changes, the pump rests for leastPause, and for wakeShare for each watcher that it
	// has woken. So watchers take only a part of the CPU, and what is committed meanwhile comes to
	// them together.
	leastPause = time.Millisecond
	wakeShare  = 5 * time.Microsecond
	// wakeGroup is how many watchers are woken before others have their turn.
	wakeGroup = 32
	// lookRuns bounds the runs of changes that are looked at together.
	lookRuns = 256
)

// errClosed tells that the replica has ended.
var errClosed = errors.New("the replica has ended")

// watcher implements [kv.Watcher] for the committed changes of this replica, whatever its
// role.
type watcher struct {
	r       *Replica
	request kv.WatchRequest
	client  string // that has a place for it
	waiter  *waiter
	found   []kv.Event // and not returned yet
	// kept has the events that are found, or that the caller still has. Other watchers use them only as
	// long as it is kept. Otherwise each slow watcher would have its own copy.
	kept  *store.Changes
	timer *time.Timer
	runs  []*store.Run // a buffer
}

// Watch implements [kv.Service]. A revision that the map has not reached is refused. The
// code is compacted where changes of the range after the revision are no longer kept.
func (r *Replica) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	if err := w.Check(); err != nil {
		return nil, err
	}
	if w.After > r.published.view.Load().Revision() {
		// This replica may be behind: what the map has reached, the primary knows.
		view, err := r.readState(ctx, kv.Linearizable, 0)
		if err != nil {
			return nil, err
		}
		if now := view.Revision(); w.After > now {
			return nil, problem.Errorf(problem.FutureRevision, "revision %s is still to come: the map is at %s", w.After, now)
		}
	}
	after := max(w.After, kv.Empty) // there is nothing before the empty map
	after, err := r.published.view.Load().Resume(w, after)
	if err != nil {
		return nil, err
	}
	client := access.ClientOf(ctx)
	if err := r.published.notifier.limit.Acquire(client); err != nil {
		return nil, err
	}
	waiter, err := r.published.notifier.join(w.Key, w.End, after)
	if err != nil {
		r.published.notifier.limit.Release(client)
		return nil, r.watchError(err)
	}
	timer := time.NewTimer(0)
	timer.Stop()
	begun := *w
	begun.Resumed = true
	return &watcher{r: r, request: begun, client: client, waiter: waiter, timer: timer}, nil
}

func (r *Replica) watchError(err error) error {
	if errors.Is(err, errClosed) {
		return problem.RetryLater(problem.NoPrimary, "%s is stopping: go on with the last revision at another node", r.opts.Name)
	}
	return err
}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	w.timer.Reset(quiet)
	defer w.timer.Stop()
	for over := false; len(w.found) == 0; {
		at, rests, err := w.r.published.notifier.seen(w.waiter)
		switch {
		case err != nil:
			return kv.Event{}, w.r.watchError(err)
		case !rests:
			if err := w.look(at); err != nil {
				return kv.Event{}, err
			}
			continue
		case over:
			if !w.r.core.serving.Load() && !w.r.standby.connected.Load() {
				return kv.Event{}, problem.RetryLater(problem.NotPrimary, "%s follows no primary at present: go on at another node", w.r.opts.Name)
			}
			return kv.Event{Revision: at}, nil
		}
		w.kept = nil // a watcher at rest needs no memory
		select {
		case <-w.waiter.wake:
		case <-w.timer.C:
			over = true
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
	next := w.found[0]
	w.found[0] = kv.Event{}
	w.found = w.found[1:]
	w.request.Take(&next)
	return next, nil
}

// look takes in what was committed after a revision.
func (w *watcher) look(at kv.Revision) error {
	if at > w.request.After {
		w.request.After, w.request.Passed = at, 0
	}
	view := w.r.published.view.Load()
	events, err := view.Watch(&w.request, lookRuns, &w.runs)
	if err != nil {
		return err
	}
	w.found, w.kept = events.Found, events.Kept
	w.r.published.notifier.rest(w.waiter, events.Seen, events.Seen >= view.Revision())
	return nil
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {
	w.timer.Stop()
	w.r.published.notifier.leave(w.waiter)
	w.r.published.notifier.limit.Release(w.client)
}

// notifier wakes the watchers whose keys have changed. Publishing a state costs nothing, whatever
// the number of watchers: the pump looks at the changes later.
type notifier struct {
	view     func() *store.View
	dirty    wake.Bell // there is a new state
	watchers atomic.Int32
	limit    quota.Limit // bounds the watchers

	// mu guards the fields below, and those of each waiter. Nothing waits under it.
	mu      sync.Mutex
	waiters map[*waiter]struct{}
	at      kv.Revision // no change up to here concerns a watcher that rests
	closed  bool
}

// waiter is a watcher as the notifier knows it.
type waiter struct {
	key, end string
	wake     wake.Bell   // there is something for it, or the replica has ended
	at       kv.Revision // it has seen everything up to here
	rests    bool        // until it is woken
}

func newNotifier(view func() *store.View) *notifier {
	return &notifier{
		view: view, dirty: wake.NewBell(), waiters: map[*waiter]struct{}{},
		limit: quota.Limit{Name: "watchers", Total: maxWatchers, PerClient: maxWatchersOfOne},
	}
}

// ring has the pump look at a new state, if there are watchers.
func (n *notifier) ring() {
	if n.watchers.Load() == 0 {
		return
	}
	n.dirty.Ring()
}

// pump wakes the watchers until ctx ends.
func (n *notifier) pump(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-n.dirty:
		}
		found, runs := n.look()
		for i, w := range found {
			w.wake.Ring()
			if i%wakeGroup == wakeGroup-1 {
				runtime.Gosched()
			}
		}
		_ = wake.Sleep(ctx, leastPause+time.Duration(len(found))*wakeShare)
		runtime.KeepAlive(runs) // the watchers share them
	}
}

// look ends the rest of the watchers whose keys have changed, and returns them and the changes.
func (n *notifier) look() (found []*waiter, changes []*store.Changes) {
	view := n.view()
	from := n.advance(view.Revision())
	var keys []string
	all := false
	for at := from; at < view.Revision(); {
		runs, seen, err := view.Changes(at, lookRuns, nil)
		if err != nil {
			all = true // each watcher finds out for itself whether it has missed something
			break
		}
		for _, r := range runs {
			of, kept, large := r.Keys()
			changes = append(changes, kept)
			keys = append(keys, of...)
			all = all || large // each watcher looks for itself
		}
		at = seen
	}
	slices.Sort(keys)

	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		if w.rests && (all || store.Touches(keys, w.key, w.end)) {
			w.at, w.rests = max(w.at, from), false
			found = append(found, w)
		}
	}
	n.at = max(from, view.Revision())
	return found, changes
}

// advance moves at up to the first watcher that rests, at most to now, and returns it. If there were no
// watchers for long, the changes of that time concern none.
func (n *notifier) advance(now kv.Revision) kv.Revision {
	n.mu.Lock()
	defer n.mu.Unlock()
	for w := range n.waiters {
		if w.rests {
			now = min(now, w.at)
		}
	}
	n.at = max(n.at, now)
	return n.at
}

// join adds a watcher of a range that has seen everything up to a revision.
func (n *notifier) join(key, end string, at kv.Revision) (*waiter, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil, errClosed
	}
	w := &waiter{key: key, end: end, at: at, wake: wake.NewBell()}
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

// seen returns up to where a watcher has seen everything that concerns it, and whether it may rest
// there.
func (n *notifier) seen(w *waiter) (at kv.Revision, rests bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return 0, false, errClosed
	}
	if w.rests {
		return max(w.at, n.at), true, nil
	}
	return w.at, false, nil
}

// rest lets a watcher that has seen everything up to a revision wait until it is woken. If there are
// newer changes already, which all tells or the notifier knows, it must look again.
func (n *notifier) rest(w *waiter, at kv.Revision, all bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	w.at, w.rests = at, all && at >= n.at && !n.closed
}

// close ends every watch.
func (n *notifier) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	for w := range n.waiters {
		w.rests = false
		w.wake.Ring()
	}
}
