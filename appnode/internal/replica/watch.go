package replica

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
	"weak"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

// This file has watches. They work in every role, because they read only the published state.
//
// A watcher has no queue of events. It keeps the revision that it has reached, and reads the later changes from the
// history of the published state, in its caller's goroutine. Queueing each event for each watcher at the commit would
// be the obvious way. But a commit would then take longer with every watcher, and a slow client would either need
// unbounded memory or lose events. Here a slow watcher fails only if the history is compacted past its revision.
//
// A watcher that has read everything becomes idle, and the [notifier] wakes it.
//
// The number of watchers has no limit here. Each protocol charges a watch to its caller's account before it opens one.
// See pkg/kv/DESIGN.md, section 5.

// maxRunsPerScan bounds the runs of changes that are read from the history at once.
const maxRunsPerScan = 256

// errClosed means that the replica has ended.
var errClosed = errors.New("replica closed")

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
				"revision %s is in the future: the map is at %s", w.After, now)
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
	waiter.setReported(max(w.After, kv.Empty))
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
			"%s is shutting down: resume from the last revision on another node", r.opts.Name)
	}
	return err
}

// isDetached reports whether the replica gets no changes, because it neither is a serving primary nor follows one.
func (r *Replica) isDetached() bool { return !r.core.serving.Load() && !r.standby.connected.Load() }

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
			w.waiter.setReported(w.request.After)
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
		case w.waiter.progressDue.Swap(false) || timedOut:
			// A replica without a primary gets no changes. Progress from it would hide that the watch is stuck.
			if w.r.isDetached() {
				return kv.Event{}, problem.RetryLater(problem.NotPrimary,
					"%s is not connected to a primary: resume on another node", w.r.opts.Name)
			}
			w.waiter.setReported(at)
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
		next, events.Found[0] = events.Found[0].Split(kv.PageBytes)
		if len(events.Found[0].Entries) == 0 {
			events.Found = events.Found[1:]
		}
		ok = w.request.Advance(&next)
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
		w.request.After, w.request.Delivered = at, 0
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
