package replica

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/access"
)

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

// Close implements [kv.Watcher].
func (w *watcher) Close() {
	w.timer.Stop()
	w.r.published.notifier.leave(w.waiter)
	w.r.published.notifier.limit.Release(w.client)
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
