package reroute

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// minPartWait is the least time that one call of the source waits for the rest of an event. Next cannot return before
// that rest arrives, so with a quiet time of 0 it would otherwise spin.
const minPartWait = time.Second

// watcher is a [kv.Watcher] that survives the loss of its replica, and neither misses nor repeats a change.
//
// It reads from a source, which is a watch at one replica. It prefers the replica in this process, and otherwise uses
// the primary. When the source fails, it opens another one. That works because all replicas have the same history: see
// section 5 of pkg/kv/DESIGN.md.
//
// The invariant is that request asks for exactly the changes that Next has not yet returned. Remembering the last
// revision would not be enough. A large transaction comes in several events, and the source can fail between two of
// them. So request also counts the changes that were returned of the next revision. A source may repeat these.
// [kv.WatchRequest.Acquire] removes them from each event, and advances the request.
//
// A watcher has no goroutine and no lock. It finds a new source within the call of Next that has lost the old one.
type watcher struct {
	client        *Client
	request       kv.WatchRequest
	source        kv.Watcher // nil if Next must open one
	sourceIsLocal bool       // the source, or the one being opened, is at the replica in this process
	failures      int        // counts the sources that have failed since the last new event
}

// Watch implements [kv.Service]. It waits for a primary at most for the hold, and so does Next when the watch has lost
// its replica. After such a wait has failed, Next may be called again, and goes on where it was.
//
// A refusal ends the watch. Its code is compacted if the changes after the revision are no longer kept, or another one
// that is about the request, such as bad_request.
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
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	for {
		if w.source == nil {
			if err := w.openSource(ctx); err != nil {
				return kv.Event{}, err
			}
		}
		midRevision := w.request.Delivered > 0 // No progress is reported between the parts of a revision.
		wait := quiet
		if midRevision {
			wait = max(quiet, minPartWait)
		}
		event, err := w.source.Next(ctx, wait)
		switch {
		case err == nil:
			if w.request.Advance(&event) {
				w.failures = 0
				w.client.noteRevision(w.request.After)
				return event, nil
			}
			if !midRevision && len(event.Entries) == 0 {
				// The source may be behind an earlier one, so its own revision could make the progress go back.
				return kv.Event{Revision: w.request.After}, nil
			}
		case ctx.Err() != nil || w.endsWatch(err):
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

// openSource opens a watch for w.request at a replica, within the hold. It skips the replica in this process after a
// source has failed, because that may have been the one. The delay before it asks the primary grows with the failures.
func (w *watcher) openSource(ctx context.Context) (err error) {
	r := request{client: w.client, start: time.Now()}
	ctx, cancel := context.WithTimeout(ctx, w.client.RequestTimeout())
	defer cancel()
	if local := w.client.options.Local; local != nil && w.failures == 0 {
		w.sourceIsLocal = true
		localCtx, cancel := context.WithTimeout(ctx, localTimeout)
		defer cancel()
		w.source, err = local.Watch(localCtx, &w.request)
		if err == nil || w.endsWatch(err) {
			return err
		}
	}
	w.sourceIsLocal = false
	for attempt := w.failures; ; attempt++ {
		rt, err := w.client.awaitRoute(ctx, r.retryDelay(attempt))
		if err != nil {
			return r.giveUp(err)
		}
		w.source, err = rt.node.Watch(ctx, &w.request)
		if err == nil || w.endsWatch(err) {
			return err
		}
		_, _ = r.classify(ctx, rt, err) // Only its effects matter: it records the failure, and may close the route.
	}
}

// endsWatch reports whether another source would return the same error. That is not so if the replica in this process
// has compacted the changes. The primary may still have them, for example because it has been running for longer.
func (w *watcher) endsWatch(err error) bool {
	return isFinal(err) && (!w.sourceIsLocal || problem.CodeOf(err) != problem.Compacted)
}
