package reroute

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// watch implements [kv.Watcher]. It goes on at another replica when its source is lost, and
// neither misses nor repeats anything.
type watch struct {
	client  *Client
	request kv.WatchRequest // for what was not passed on yet
	source  kv.Watcher      // nil: it has to be found
	own     bool            // the source is the replica of this process
	vain    int             // sources in a row that brought nothing
}

// partWait is how long the rest of an event is waited for at a time.
const partWait = time.Second

// Watch implements [kv.Service]. It waits for a primary like other requests, also later. After
// the error of a wait in vain, Next may be called again, and goes on where it was. Refusals end the
// watch. They have the codes compacted, where the changes after the revision are no longer kept,
// and bad_request.
func (c *Client) Watch(ctx context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	w := &watch{client: c, request: *r}
	if err := w.connect(ctx); err != nil {
		return nil, err
	}
	return w, nil
}

// connect finds a source. It waits for one at most for the hold.
func (w *watch) connect(ctx context.Context) (err error) {
	x := request{Client: w.client, began: time.Now()}
	held, cancel := context.WithTimeout(ctx, w.client.Hold())
	defer cancel()
	if own := w.client.options.Own; own != nil && w.vain == 0 {
		w.own = true
		near, cancel := context.WithTimeout(held, nearWait) // it may be far behind
		defer cancel()
		if w.source, err = own.Watch(near, &w.request); err == nil || w.final(err) {
			return err
		}
	}
	w.own = false
	for attempt := w.vain; ; attempt++ {
		r, err := w.client.await(held, x.pause(attempt))
		if err != nil {
			return x.giveUp(err)
		}
		if w.source, err = r.node.Watch(held, &w.request); err == nil || w.final(err) {
			return err
		}
		_, _ = x.judge(held, r, err) // it notes what was wrong, and whether the route is
	}
}

// final tells whether another source would say the same. The primary may still have changes that
// the own replica does not keep, for example because it was started later.
func (w *watch) final(err error) bool {
	return conclusive(err) && (!w.own || problem.CodeOf(err) != problem.Compacted)
}

// Close implements [kv.Watcher].
func (w *watch) Close() {
	if w.source != nil {
		w.source.Close()
		w.source = nil
	}
}

// Next implements [kv.Watcher].
func (w *watch) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	for {
		if w.source == nil {
			if err := w.connect(ctx); err != nil {
				return kv.Event{}, err
			}
		}
		within := w.request.Passed > 0 // the rest of an event is to come, and no progress is returned before it
		wait := quiet
		if within {
			wait = max(quiet, partWait)
		}
		e, err := w.source.Next(ctx, wait)
		switch {
		case err == nil:
			if w.request.Take(&e) {
				w.vain = 0
				w.client.saw(&kv.Header{Revision: w.request.After})
				return e, nil
			}
			if !within && len(e.Entries) == 0 {
				return kv.Event{Revision: w.request.After}, nil
			}
		case ctx.Err() != nil || w.final(err):
			return kv.Event{}, err
		default:
			w.Close()
			w.vain, w.request.Resumed = w.vain+1, true
		}
	}
}
