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
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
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

// errClosed tells that the replica has ended.
var errClosed = errors.New("the replica has ended")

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
