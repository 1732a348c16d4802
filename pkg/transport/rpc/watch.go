package rpc

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
)

const (
	// watchPollTimeout is how long the server holds a poll while the map does not change.
	watchPollTimeout = 30 * time.Second
	// progressInterval is the shortest interval, and the unit of all intervals, at which a poll asks the server to check
	// whether the map has a newer revision. If it has, the server responds with that revision.
	progressInterval = time.Second
)

// watcher is the client's side of a watch, and implements [kv.Watcher].
//
// A watch is not a stream, but a series of calls, the polls. Each poll asks for at most a page of the changes after a
// revision. One transaction can have more changes than fit into a page, so a poll also says how many changes of the
// next revision the client has already. The next poll is sent only when the application has consumed the last answer.
// So a slow application holds one answer at the client, and nothing at the server. A stream would need a flow control
// of its own. See section 5 of pkg/kv/DESIGN.md.
//
// A poll runs on a goroutine of its own, because it may last longer than one call of Next.
//
// Each progress report costs a call, so a poll asks for progress only as often as the caller of Next needs it.
// Otherwise every idle watcher of a busy map would make a call each second.
type watcher struct {
	client   *Client
	request  kv.WatchRequest    // asks for what follows the buffered events
	buffered []kv.Event         // received, and not yet returned by Next
	response *response          // has the charge of the buffered events; may be nil
	pending  chan pollResult    // receives the result of the poll in flight; nil if there is none
	interval time.Duration      // the progress interval of that poll
	cancel   context.CancelFunc // cancels that poll
	ctx      context.Context    // the parent of the polls' contexts; never done
}

// pollResult is the decoded answer to a poll, or its error.
type pollResult struct {
	response *response
	events   []kv.Event
	err      error
}

// Watch implements [kv.Service]. ctx bounds only the first poll, which the server answers without waiting for changes.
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
func (w *watcher) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	if len(w.buffered) == 0 {
		if err := w.awaitPoll(ctx, quiet); err != nil {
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

// cancelPoll cancels the poll in flight, if any, and discards its result. The next poll asks for the same events.
func (w *watcher) cancelPoll() {
	if w.pending == nil {
		return
	}
	w.cancel()
	res := <-w.pending // The cancellation ends the poll immediately.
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

// awaitPoll starts a poll unless a suitable one is in flight, and waits for its result, at most for quiet.
func (w *watcher) awaitPoll(ctx context.Context, quiet time.Duration) error {
	// The interval is shorter than quiet, so that the progress arrives before the timer fires.
	interval := min(max(quiet.Round(progressInterval)-progressInterval, progressInterval), watchPollTimeout)
	switch {
	case w.pending == nil:
		w.startPoll(interval)
	case interval < w.interval: // The caller now needs progress sooner than the poll in flight would report it.
		w.cancelPoll()
		w.startPoll(0)
	}
	timer := time.NewTimer(quiet)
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

// poll requests the next events. If there are none and interval is positive, the server waits: see [encodeEvents].
func (w *watcher) poll(ctx context.Context, interval time.Duration) (res pollResult) {
	req := w.request
	spec := callSpec{
		method:     methodWatch,
		longPoll:   interval > 0,
		size:       len(req.Key) + len(req.End) + 64,
		appendBody: func(b []byte) []byte { return kv.AppendPoll(b, &req, interval) },
	}
	res.events, res.response, res.err = callAndKeep(ctx, w.client, spec, (*kv.Decoder).Events)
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

// encodeEvents is the server's side of a poll. It opens a watch, encodes at most a page of its events, and closes the
// watch again. If interval is positive, it first waits for a change, and checks for a newer revision at that interval.
// grow is [serverCall.grow].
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

	b, err := grow(nil, 0) // A poll that waits has no buffer.
	if err != nil {
		return nil, err
	}
	start, bytesLeft := len(b), kv.PageBytes
	position := *req
	for err == nil && position.Advance(&event) {
		part, rest := event.Split(bytesLeft)
		size, first := part.Size(), len(b) == start
		if size > bytesLeft && !first {
			break // The event does not fit, and is left to the next poll.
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
	return b, nil // An error after the first event is left to the next poll, so that the events are not lost.
}
