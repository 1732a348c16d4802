package rpc

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
)

// A watch is a series of calls. Each asks for the changes after a revision, and after a number of changes of the
// next one: a single transaction can have more than an answer. So a client that is slow holds no more than
// one answer, and nothing at the other side.

const (
	// watchWait is how long a call waits for changes.
	watchWait = 30 * time.Second
	// progressEvery is how soon a call without changes is answered if the map has a newer revision.
	progressEvery = time.Second
)

// appendEvents appends the next events of a watch, at most a page of them. If there are none it waits for some,
// or for a newer revision, if waits is set.
func appendEvents(ctx context.Context, b []byte, s kv.Service, w *kv.WatchRequest, waits bool) ([]byte, error) {
	events, err := s.Watch(ctx, w)
	if err != nil {
		return b, err
	}
	defer events.Close()
	quiet, until := time.Duration(0), time.Now()
	if waits {
		quiet, until = progressEvery, until.Add(watchWait)
	}
	e, err := events.Next(ctx, quiet)
	for err == nil && len(e.Entries) == 0 && e.Revision <= w.After && time.Now().Before(until) {
		e, err = events.Next(ctx, quiet)
	}
	if err != nil {
		return b, err
	}
	first, room := len(b), kv.PageBytes
	for at := *w; err == nil && at.Take(&e); e, err = events.Next(ctx, 0) {
		part, rest := e.Cut(room)
		before := len(b)
		b = kv.AppendEvent(b, &part)
		if room -= len(b) - before; room < 0 && before > first {
			return b[:before], nil // the next call has it
		}
		if room <= 0 || len(rest.Entries) > 0 {
			break
		}
	}
	return b, nil // the next call returns the error
}

// Watch implements [kv.Service].
func (c *Client) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	e := &events{client: c, request: *w}
	a := e.ask(ctx, false)
	if a.err != nil {
		return nil, a.err
	}
	e.take(&a)
	e.context, e.cancel = context.WithCancel(context.WithoutCancel(ctx)) // the watch goes on after ctx
	return e, nil
}

// events implements [kv.Watcher].
type events struct {
	client  *Client
	request kv.WatchRequest // for what follows found
	found   []kv.Event      // and not returned yet
	memory  reply           // that found takes
	next    chan answered   // of the call under way; nil: there is none
	context context.Context // of the calls
	cancel  context.CancelFunc
}

// answered is the answer to a call of a watch.
type answered struct {
	reply
	events []kv.Event
	err    error
}

// ask requests the next events.
func (e *events) ask(ctx context.Context, waits bool) (a answered) {
	w := e.request
	q := call{method: methodWatch, patient: waits, size: len(w.Key) + len(w.End) + 64, append: func(b []byte) []byte {
		if b = kv.AppendWatch(b, &w); waits {
			return append(b, 1)
		}
		return append(b, 0)
	}}
	if a.reply, a.err = e.client.hold(ctx, q); a.err != nil {
		return a
	}
	a.events, a.err = readAll(e.client, a.text, func(d *kv.Decoder) (events []kv.Event) {
		for d.More() {
			events = append(events, d.Event())
		}
		return events
	})
	if a.err != nil {
		e.client.giveBack(&a.reply)
	}
	return a
}

// take takes in the answer to a call.
func (e *events) take(a *answered) {
	e.found, e.memory, e.request.Resumed = a.events, a.reply, true
	for i := range a.events {
		e.request.Take(&a.events[i])
	}
}

// Next implements [kv.Watcher].
func (e *events) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	if len(e.found) == 0 {
		if err := e.await(ctx, quiet); err != nil {
			return kv.Event{}, err
		}
	}
	if len(e.found) == 0 {
		return kv.Event{Revision: e.request.After}, nil
	}
	next := e.found[0]
	e.found = e.found[1:]
	return next, nil
}

// await waits for the next answer, at most for quiet.
func (e *events) await(ctx context.Context, quiet time.Duration) error {
	if e.next == nil {
		e.client.giveBack(&e.memory)
		next := make(chan answered, 1)
		e.next = next
		go func() { next <- e.ask(e.context, true) }()
	}
	timer := time.NewTimer(quiet)
	defer timer.Stop()
	select {
	case a := <-e.next:
		e.next = nil
		if a.err == nil {
			e.take(&a)
		}
		return a.err
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Close implements [kv.Watcher].
func (e *events) Close() {
	e.cancel()
	if e.next != nil {
		a := <-e.next // it has ended, or ends now
		e.client.giveBack(&a.reply)
	}
	e.client.giveBack(&e.memory)
}
