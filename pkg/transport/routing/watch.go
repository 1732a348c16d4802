package routing

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// minPartWait is the minimum time one call to the source waits for the rest of an event. Next cannot return until the
// rest arrives, so it would otherwise spin when progressInterval is 0.
const minPartWait = time.Second

// watcher is a [kv.Watcher] that survives the loss of its replica without missing or duplicating changes.
//
// It reads from a source, a watch on one replica, preferring the local replica to the primary. When the source fails it
// opens another, which is safe because all replicas have the same history: see "History and watches" in pkg/kv/DESIGN.md.
//
// The invariant is that request selects exactly the changes Next has not yet returned. Tracking the last revision is
// not enough, because a large transaction spans several events and the source can fail between them. request therefore
// also counts the changes already returned from the next revision. A source may resend those; [kv.WatchRequest.Advance]
// strips them from each event and advances the request.
//
// A watcher has no goroutine or lock. It reconnects within the Next call that lost the source.
type watcher struct {
	client        *Client
	request       kv.WatchRequest
	source        kv.Watcher // nil if Next must open one
	sourceIsLocal bool       // the current or pending source is the local replica
	failures      int        // source failures since the last new event
}

// Watch implements [kv.Service]. It waits up to the request timeout for a primary, as does Next after losing its
// replica. If that wait fails, Next may be called again and resumes where it left off.
//
// A rejection terminates the watch. Its code is compacted if the changes after the revision are no longer retained, or
// another code that concerns the request, such as bad_request.
func (c *Client) Watch(ctx context.Context, req *kv.WatchRequest) (kv.Watcher, error) {
	if err := req.Check(); err != nil {
		return nil, err
	}
	w := &watcher{client: c, request: *req}
	if err := w.openSource(ctx); err != nil {
		return nil, err
	}
	return w, nil
}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	for {
		if w.source == nil {
			if err := w.openSource(ctx); err != nil {
				return kv.Event{}, err
			}
		}
		midRevision := w.request.Delivered > 0 // No progress is reported between the parts of a revision.
		wait := progressInterval
		if midRevision {
			wait = max(progressInterval, minPartWait)
		}
		event, err := w.source.Next(ctx, wait)
		switch {
		case err == nil:
			if w.request.Advance(&event) {
				w.failures = 0
				w.client.observeRevision(w.request.After)
				return event, nil
			}
			if !midRevision && len(event.Entries) == 0 {
				// This source may lag the previous one, so using its revision could move progress backwards.
				return kv.Event{Revision: w.request.After}, nil
			}
		case ctx.Err() != nil || w.isTerminal(err):
			return kv.Event{}, err
		default:
			w.Close()
			w.failures++
			w.request.Resumed = true
		}
	}
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {
	if w.source != nil {
		w.source.Close()
		w.source = nil
	}
}

// openSource opens a watch for w.request within the request timeout. After a source failure it skips the local replica,
// which may be the one that failed, and backs off increasingly before trying the primary.
func (w *watcher) openSource(ctx context.Context) (err error) {
	wait := w.client.options.Waits.begin()
	defer w.client.options.Waits.end(wait)

	r := request{client: w.client, start: time.Now()}
	ctx, cancel := context.WithTimeout(ctx, w.client.RequestTimeout())
	defer cancel()
	if local := w.client.options.Local; local != nil && w.failures == 0 {
		w.sourceIsLocal = true
		localCtx, cancel := context.WithTimeout(ctx, localTimeout)
		defer cancel()
		w.source, err = local.Watch(localCtx, &w.request)
		if err == nil || w.isTerminal(err) {
			return err
		}
	}
	w.sourceIsLocal = false
	for attempt := w.failures; ; attempt++ {
		rt, err := w.client.awaitRoute(ctx, r.retryDelay(attempt))
		if err != nil {
			return r.abortError(err)
		}
		w.source, err = rt.node.Watch(ctx, &w.request)
		if err == nil || w.isTerminal(err) {
			return err
		}
		_, _ = r.classify(ctx, rt, err) // Called for its side effects: records the failure and may close the route.
	}
}

// isTerminal reports whether any other source would return the same error. Compaction on the local replica does not
// qualify, because the primary may still have the changes, for example if it has been running longer.
func (w *watcher) isTerminal(err error) bool {
	return isFinal(err) && (!w.sourceIsLocal || problem.CodeOf(err) != problem.Compacted)
}
