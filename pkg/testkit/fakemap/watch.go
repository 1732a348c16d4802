package fakemap

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

// lookRuns is how many runs of changes a watcher looks at together.
const lookRuns = 256

// Watch implements [kv.Service].
func (m *Map) Watch(_ context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	if err := w.Check(); err != nil {
		return nil, err
	}
	view, _ := m.State()
	if now := view.Revision(); w.After > now {
		return nil, problem.Errorf(problem.FutureRevision, "revision %s is still to come: the map is at %s", w.After, now)
	}
	seen, err := view.Resume(w, max(w.After, kv.Empty))
	if err != nil {
		return nil, err
	}
	begun := *w
	begun.Resumed = true
	return &watcher{m: m, request: begun, seen: seen}, nil
}

type watcher struct {
	m       *Map
	request kv.WatchRequest
	found   []kv.Event  // and not returned yet
	seen    kv.Revision // there are no other events up to here
	runs    []*store.Run
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	timer := time.NewTimer(quiet)
	defer timer.Stop()
	for len(w.found) == 0 {
		changed := w.m.changed.Next() // before the state is read, so that no change is missed
		w.m.mu.Lock()
		view, ended := w.m.view, w.m.ended
		w.m.mu.Unlock()
		if ended != nil {
			return kv.Event{}, ended
		}
		if w.seen < view.Revision() {
			if err := w.look(view); err != nil {
				return kv.Event{}, err
			}
			continue
		}
		select {
		case <-changed:
		case <-timer.C:
			return kv.Event{Revision: w.seen}, nil
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
	next := w.found[0]
	w.found = w.found[1:]
	w.request.Take(&next)
	return next, nil
}

// look takes in the next changes.
func (w *watcher) look(view *store.View) error {
	if w.seen > w.request.After {
		w.request.After, w.request.Passed = w.seen, 0
	}
	events, err := view.Watch(&w.request, lookRuns, &w.runs)
	if err == nil {
		w.found, w.seen = events.Found, events.Seen
	}
	return err
}
