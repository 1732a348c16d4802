package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Limits of watches.
const (
	maxWatches = 5_000
	// maxWatchesOfOne bounds those of one client.
	maxWatchesOfOne = 3_000
	// idEvery is how often a client whose keys are quiet is told how far the watch has come,
	// so that it need not begin anew when it connects again.
	idEvery = time.Second
	// commentEvery is how long a stream is silent at most.
	commentEvery = 10 * time.Second
	// pieceTimeout bounds the sending of a piece.
	pieceTimeout = 10 * time.Second
	// lastWordTimeout bounds the sending of the reason why a stream ends.
	lastWordTimeout = 100 * time.Millisecond
)

// errReaderGone tells that the client does not take what is sent.
var errReaderGone = errors.New("the client is gone, or reads nothing")

// watch sends the changes of keys as server-sent events.
func (x *exchange) watch() error {
	request, resume, err := x.watchFrom()
	if err != nil {
		return err
	}
	client := access.ClientOf(x.r.Context())
	if err := x.watches.Acquire(client); err != nil {
		return err
	}
	defer x.watches.Release(client)
	ctx, cancel := context.WithCancel(x.r.Context())
	defer cancel()
	defer context.AfterFunc(x.ending, cancel)()
	var state *kv.RangeResult // with which the watch begins
	if !resume {
		all := &kv.RangeRequest{Map: x.id, Key: request.Key, End: request.End}
		if all.Level, all.Least, err = freshness(x.r.Header); err != nil {
			return err
		}
		if state, err = x.Service.Range(ctx, all); err != nil {
			return err
		}
		defer state.Close()
		x.stamp(&state.Header)
		request.After = state.Revision
	}
	events, err := x.Service.Watch(ctx, request)
	if err != nil {
		return err
	}
	defer events.Close()
	s := x.beginEvents(request.After)
	if x.r.Method == http.MethodHead {
		return nil
	}
	if state != nil {
		err = s.snapshot(ctx, state)
		state.Close() // the watch may last long
	}
	if err == nil {
		err = s.follow(ctx, events)
	}
	if ctx.Err() == nil && !errors.Is(err, errReaderGone) {
		s.sendError(err)
	}
	if s.within && s.err == nil {
		panic(http.ErrAbortHandler) // only a broken connection tells that the event is not whole
	}
	return nil // the stream has ended: without a reason, the client connects again
}

// watchFrom reads where a watch begins: after a revision, or with the state. Last-Event-ID,
// which a browser sends of itself when it connects again, counts more than the since of its
// first address.
func (x *exchange) watchFrom() (w *kv.WatchRequest, resume bool, err error) {
	q, err := query(x.r, "prefix", "since")
	if err != nil {
		return nil, false, err
	}
	w = &kv.WatchRequest{Map: x.id}
	if w.Key, w.End, err = prefixRange(q["prefix"]); err != nil {
		return nil, false, err
	}
	name, text := "since", q["since"]
	_, resume = q["since"]
	if values := x.r.Header[web.HeaderLastEventID]; len(values) > 0 && values[0] != "" {
		name, text, resume = "Last-Event-ID", single(values), true
	}
	if resume {
		if w.After, err = kv.ParseRevision(text); err != nil {
			return nil, false, problem.Errorf(problem.BadRequest, "%s: %s", name, err)
		}
	}
	return w, resume, nil
}

// eventStream sends events to one client. What it has not sent yet stays at the source.
type eventStream struct {
	*stream
	to     *http.ResponseController
	told   kv.Revision // the newest id that was sent
	sent   time.Time   // when anything was sent last
	within bool        // what was sent ends within an event
}

// beginEvents sends the head of the answer.
func (x *exchange) beginEvents(at kv.Revision) *eventStream {
	h := x.w.Header()
	h[wire.HeaderRevision] = []string{at.String()}
	h.Set("Content-Type", web.EventsType)
	h["Cache-Control"] = noCache
	h.Set("X-Accel-Buffering", "no") // a proxy in front must not hold events back
	h.Set("Connection", "close")     // the deadline of the last write stays with it
	s := &eventStream{stream: newStream(x.w), to: http.NewResponseController(x.w), told: at}
	s.flushed = func(b []byte) error { return s.send(b, pieceTimeout) }
	s.raw("retry: 100\n\n") // ms that a browser waits before it connects again
	s.flush()
	return s
}

func (s *eventStream) send(b []byte, limit time.Duration) error {
	if len(b) == 0 {
		return nil
	}
	if err := s.to.SetWriteDeadline(time.Now().Add(limit)); err != nil {
		return fmt.Errorf("bound the sending of events: %w", err)
	}
	_, err := s.w.Write(b)
	if err == nil {
		err = s.to.Flush()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errReaderGone, err)
	}
	s.sent, s.within = time.Now(), !bytes.HasSuffix(b, []byte("\n\n"))
	return nil
}

// head begins an event. An id of 0 is left out.
func (s *eventStream) head(id kv.Revision, name string) {
	if id > 0 {
		s.raw("id: " + id.String() + "\n")
		s.told = id
	}
	s.raw("event: " + name + "\ndata: ")
}

// snapshot sends the state, in pages. Only the last has an id: a client that saw less begins
// anew.
func (s *eventStream) snapshot(ctx context.Context, state *kv.RangeResult) error {
	for first := true; ; first = false {
		entries, err := state.Next(ctx)
		if err != nil {
			return err
		}
		last := state.Last()
		if last {
			s.head(state.Revision, wire.EventSnapshot)
		} else {
			s.head(0, wire.EventSnapshot)
		}
		s.raw("{")
		if first {
			s.raw(`"first":true,`)
		}
		if last {
			s.raw(`"last":true,`)
		}
		s.raw(`"items":[`)
		for i, e := range entries {
			if i > 0 {
				s.raw(",")
			}
			s.item(e)
		}
		s.raw("]}\n\n")
		if last || s.err != nil {
			s.flush()
			return s.err
		}
	}
}

// follow sends what is committed, until the watch ends or the client is lost.
func (s *eventStream) follow(ctx context.Context, events kv.Watcher) error {
	partial := false // of an event that is being sent
	for s.err == nil {
		wait := idEvery
		if len(s.buf) > 0 && !partial {
			wait = 0 // what is gathered goes out unless more is here
		}
		e, err := events.Next(ctx, wait)
		switch {
		case err != nil && partial:
			return errReaderGone // no reason may stand within an event
		case err != nil:
			return err
		case len(e.Entries) > 0:
			partial = s.changes(e, partial)
		case !partial: // nothing else may stand within an event
			s.quiet(e.Revision)
			s.flush()
		}
	}
	return s.err
}

// changes writes what one transaction did, or a part of it. It tells whether the event goes
// on.
func (s *eventStream) changes(e kv.Event, goesOn bool) (partial bool) {
	if !goesOn {
		s.head(e.Revision, wire.EventBatch)
		s.raw(`{"revision":"` + e.Revision.String() + `","changes":[`)
	}
	for i, c := range e.Entries {
		if i > 0 || goesOn {
			s.raw(",")
		}
		s.change(c)
	}
	if !e.Partial {
		s.raw("]}\n\n")
	}
	return e.Partial
}

func (s *eventStream) change(e *kv.Entry) {
	s.raw(`{"key":`)
	s.text(kv.KeyText(e.Key))
	switch {
	case e.Deleted():
		s.raw(`,"deleted":true}`)
	case utf8.ValidString(e.Value):
		s.raw(`,"value":`)
		s.text(e.Value)
		s.raw("}")
	default:
		s.raw(`,"base64":"`)
		s.base64(e.Value)
		s.raw(`"}`)
	}
}

// quiet tells a client that has had no event for a while how far the watch has come, or that
// the connection lives.
func (s *eventStream) quiet(at kv.Revision) {
	if len(s.buf) > 0 {
		return
	}
	switch silent := time.Since(s.sent); {
	case at > s.told && silent >= idEvery:
		s.raw("id: " + at.String() + "\n\n")
		s.told = at
	case silent >= commentEvery:
		s.raw(": nothing new\n\n")
	}
}

// sendError sends the reason why the stream ends, if the client takes it.
func (s *eventStream) sendError(err error) {
	s.flush() // the end of the event before
	if text, jsonErr := json.Marshal(web.ErrorBodyOf(err)); jsonErr == nil && s.err == nil {
		_ = s.send(web.AppendEvent(nil, "", wire.EventError, text), lastWordTimeout) // the client may be gone
	}
}
