package rpc

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
)

const (
	// watchPollTimeout is how long the server holds a poll while the map does not change.
	watchPollTimeout = 30 * time.Second
	// progressInterval is how often the server checks whether the map has a newer revision, although no watched key has
	// changed. If it has, the poll is answered with that revision.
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
type watcher struct {
	client   *Client
	request  kv.WatchRequest // asks for what follows the buffered events
	buffered []kv.Event      // received, and not yet returned by Next
	answer   *answer         // has the charge of the buffered events; may be nil
	pending  chan pollResult // receives the result of the poll in flight; nil if there is none
	ctx      context.Context // of the polls; cancelled by Close
	cancel   context.CancelFunc
}

// pollResult is the decoded answer to a poll, or its error.
type pollResult struct {
	answer *answer
	events []kv.Event
	err    error
}

// Watch implements [kv.Service]. ctx bounds only the first poll, which the server answers without waiting for changes.
func (c *Client) Watch(ctx context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
	w := &watcher{client: c, request: *r}
	res := w.poll(ctx, false)
	if res.err != nil {
		return nil, res.err
	}
	w.accept(&res)
	w.ctx, w.cancel = context.WithCancel(context.WithoutCancel(ctx))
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
	w.cancel()
	if w.pending != nil {
		res := <-w.pending // The cancellation ends the poll at once.
		res.answer.release()
	}
	w.answer.release()
}

// awaitPoll starts a poll unless one is in flight, and waits for its result, at most for quiet.
func (w *watcher) awaitPoll(ctx context.Context, quiet time.Duration) error {
	if w.pending == nil {
		w.answer.release() // The poll may need this room.
		w.answer = nil
		pending := make(chan pollResult, 1)
		w.pending = pending
		go func() { pending <- w.poll(w.ctx, true) }()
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

// poll requests the next events. With longPoll, the server waits if there are none.
func (w *watcher) poll(ctx context.Context, longPoll bool) (res pollResult) {
	req := w.request
	spec := callSpec{
		method:   methodWatch,
		longPoll: longPoll,
		size:     len(req.Key) + len(req.End) + 64,
		appendBody: func(b []byte) []byte {
			b = kv.AppendWatch(b, &req)
			if longPoll {
				return append(b, 1)
			}
			return append(b, 0)
		},
	}
	res.events, res.answer, res.err = callAndKeep(ctx, w.client, spec, (*kv.Decoder).Events)
	return res
}

// accept buffers the events of a poll, and advances the request past them.
func (w *watcher) accept(res *pollResult) {
	w.buffered, w.answer = res.events, res.answer
	w.request.Resumed = true
	for i := range res.events {
		w.request.Take(&res.events[i])
	}
}

// encodeEvents is the server's side of a poll. It opens a watch, encodes at most a page of its events, and closes the
// watch again. With longPoll, it first waits for a change or a newer revision. grow is [serverCall.grow].
func encodeEvents(
	ctx context.Context, grow func([]byte, int) ([]byte, error), s kv.Service, req *kv.WatchRequest, longPoll bool,
) ([]byte, error) {
	events, err := s.Watch(ctx, req)
	if err != nil {
		return nil, err
	}
	defer events.Close()
	quiet, deadline := time.Duration(0), time.Now()
	if longPoll {
		quiet, deadline = progressInterval, deadline.Add(watchPollTimeout)
	}
	event, err := events.Next(ctx, quiet)
	for err == nil && len(event.Entries) == 0 && event.Revision <= req.After && time.Now().Before(deadline) {
		event, err = events.Next(ctx, quiet)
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
	for err == nil && position.Take(&event) {
		part, rest := event.Cut(bytesLeft)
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
