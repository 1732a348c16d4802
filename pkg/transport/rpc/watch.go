package rpc

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
)

const (
	// watchPollTimeout is how long the server blocks a poll while the map is unchanged.
	watchPollTimeout = 30 * time.Second
	// progressInterval is the minimum and the granularity of a poll's progress interval. At that interval, the server
	// checks whether the map has a newer revision and, if so, responds with it.
	progressInterval = time.Second
)

// watcher is the client side of a watch. It implements [kv.Watcher].
//
// A watch uses long polling rather than a stream, which would need its own flow control. Each poll requests at most one
// page of changes after a revision. Because a single transaction can exceed a page, a poll also specifies how many
// changes of the next revision the client has already received. The next poll is sent only after the application has
// consumed the previous response, so a slow application pins one response on the client and nothing on the server. See
// "History and watches" in pkg/kv/DESIGN.md.
//
// Each poll runs in its own goroutine, because it may outlast a call to Next.
//
// Each progress notification costs a call, so a poll requests progress only as often as the caller of Next needs it.
// Otherwise every idle watcher of a busy map would make one call per second.
type watcher struct {
	client   *Client
	request  kv.WatchRequest    // resumes after the buffered events
	buffered []kv.Event         // received but not yet returned by Next
	response *response          // holds the charge for the buffered events; may be nil
	pending  chan pollResult    // receives the result of the in-flight poll; nil if there is none
	interval time.Duration      // progress interval of that poll
	cancel   context.CancelFunc // cancels that poll
	ctx      context.Context    // parent of the poll contexts; never done
}

// pollResult is a poll's decoded response or error.
type pollResult struct {
	response *response
	events   []kv.Event
	err      error
}

// Watch implements [kv.Service]. ctx applies only to the first poll, to which the server responds without waiting for
// changes.
func (c *Client) Watch(ctx context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
	w := &watcher{client: c, request: *r}
	res := w.poll(ctx, 0)
	if res.err != nil {
		return nil, res.err
	}
	w.accept(&res)
	w.ctx = context.WithoutCancel(ctx)
	return w, nil
}

// Next implements [kv.Watcher].
func (w *watcher) Next(ctx context.Context, maxWait time.Duration) (kv.Event, error) {
	if len(w.buffered) == 0 {
		if err := w.awaitPoll(ctx, maxWait); err != nil {
			return kv.Event{}, err
		}
	}
	if len(w.buffered) == 0 {
		return kv.Event{Revision: w.request.After}, nil
	}
	next := w.buffered[0]
	w.buffered = w.buffered[1:]
	return next, nil
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {
	w.cancelPoll()
	w.response.release()
}

// cancelPoll cancels the in-flight poll, if any, and discards its result. The next poll requests the same events.
func (w *watcher) cancelPoll() {
	if w.pending == nil {
		return
	}
	w.cancel()
	res := <-w.pending // A canceled poll returns immediately.
	res.response.release()
	w.pending = nil
}

// startPoll starts a poll in the background. No other poll may be in flight.
func (w *watcher) startPoll(interval time.Duration) {
	w.response.release() // The poll may need this memory.
	w.response = nil
	ctx, cancel := context.WithCancel(w.ctx)
	pending := make(chan pollResult, 1)
	w.pending, w.interval, w.cancel = pending, interval, cancel
	go func() {
		defer cancel()
		pending <- w.poll(ctx, interval)
	}()
}

// awaitPoll starts a poll unless a suitable one is in flight, and waits up to maxWait for its result.
func (w *watcher) awaitPoll(ctx context.Context, maxWait time.Duration) error {
	// Keep the interval shorter than maxWait, so that the progress notification arrives before the timer fires.
	interval := min(max(maxWait.Round(progressInterval)-progressInterval, progressInterval), watchPollTimeout)
	switch {
	case w.pending == nil:
		w.startPoll(interval)
	case interval < w.interval: // The in-flight poll would report progress too late for this caller.
		w.cancelPoll()
		w.startPoll(0)
	}
	timer := time.NewTimer(maxWait)
	defer timer.Stop()
	select {
	case res := <-w.pending:
		w.pending = nil
		if res.err == nil {
			w.accept(&res)
		}
		return res.err
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// poll requests the next events. If there are none and interval is positive, the server blocks; see [encodeEvents].
func (w *watcher) poll(ctx context.Context, interval time.Duration) (res pollResult) {
	req := w.request
	spec := callSpec{
		method:     methodWatch,
		longPoll:   interval > 0,
		size:       len(req.Key) + len(req.End) + 64,
		appendBody: func(b []byte) []byte { return kv.AppendPoll(b, &req, interval) },
	}
	res.events, res.response, res.err = callAndRetain(ctx, w.client, spec, (*kv.Decoder).Events)
	return res
}

// accept buffers the events of a poll, and advances the request past them.
func (w *watcher) accept(res *pollResult) {
	w.buffered, w.response = res.events, res.response
	w.request.Resumed = true
	for i := range res.events {
		w.request.Advance(&res.events[i])
	}
}

// encodeEvents is the server side of a poll. It opens a watch, encodes at most one page of events and closes the watch.
// If interval is positive, it first waits for a change, checking for a newer revision at that interval. grow is
// [serverCall.grow].
func encodeEvents(
	ctx context.Context, grow func([]byte, int) ([]byte, error), s kv.Service, req *kv.WatchRequest,
	interval time.Duration,
) ([]byte, error) {
	events, err := s.Watch(ctx, req)
	if err != nil {
		return nil, err
	}
	defer events.Close()

	deadline := time.Now()
	if interval > 0 {
		deadline = deadline.Add(watchPollTimeout)
	}
	event, err := events.Next(ctx, interval)
	for err == nil && len(event.Entries) == 0 && event.Revision <= req.After && time.Now().Before(deadline) {
		event, err = events.Next(ctx, min(interval, time.Until(deadline)))
	}
	if err != nil {
		return nil, err
	}

	b, err := grow(nil, 0) // Allocated late, so that a blocked poll holds no buffer.
	if err != nil {
		return nil, err
	}

	start := len(b)
	bytesLeft := kv.PageBytes
	position := *req
	for err == nil && position.Advance(&event) {
		part, rest := event.Split(bytesLeft)
		size := part.Size()
		first := len(b) == start
		if size > bytesLeft && !first {
			break // Leave the event for the next poll.
		}

		if b, err = grow(b, size); err != nil {
			if first {
				return nil, err
			}
			break
		}

		b = kv.AppendEvent(b, &part)
		bytesLeft = kv.PageBytes - (len(b) - start)
		if bytesLeft <= 0 || len(rest.Entries) > 0 {
			break
		}
		event, err = events.Next(ctx, 0)
	}
	return b, nil // Defer any error after the first event to the next poll, so that no events are lost.
}
