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
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// progressInterval is the minimum interval at which an idle watch reports its revision, so that a reconnecting client
	// resumes from there rather than from an old, possibly compacted revision.
	progressInterval = time.Second
	// keepAliveInterval is how long a stream may be idle before it sends a keepalive comment.
	keepAliveInterval = 10 * time.Second
	// chunkTimeout limits how long sending a chunk may block on a client that is not reading.
	chunkTimeout = 10 * time.Second
	// errorTimeout is the write timeout for a stream's final error event.
	errorTimeout = 100 * time.Millisecond
	// smallEventBytes is the size in bytes up to which an event is not charged, which keeps small events off the ledger.
	smallEventBytes = 512
)

// errClientGone terminates a stream that can no longer carry an error event.
var errClientGone = errors.New("client disconnected or stopped reading")

// watch handles GET for [wire.PathWatch] with server-sent events. A new watch starts with a snapshot of its keys; a
// resumed watch receives only the changes after its revision.
func (e *exchange) watch() error {
	request, resume, err := e.parseWatch()
	if err != nil {
		return err
	}

	e.watches.Add(1)
	defer e.watches.Add(-1)

	ctx, cancel := context.WithCancel(e.r.Context())
	defer cancel()
	defer context.AfterFunc(e.draining, cancel)()

	var state *kv.RangeResult // the snapshot; nil when resuming
	if !resume {
		req := &kv.RangeRequest{Map: e.mapID, Key: request.Key, End: request.End}
		if req.Consistency, req.MinRevision, err = parseConsistency(e.r.Header); err != nil {
			return err
		}
		if state, err = e.read(ctx, e.Service.Range, req); err != nil {
			return err
		}
		defer state.Close()
		e.setReplicaHeaders(&state.Header)
		request.After = state.Revision
	}

	events := &changeReader{service: e.Service, request: *request, memory: e.charge.Account().ForBulk().Charge()}
	if err := events.open(ctx); err != nil {
		return err
	}
	defer events.close()

	s := e.beginEvents(request.After)
	if e.r.Method == http.MethodHead {
		return nil
	}

	if state != nil {
		err = s.sendSnapshot(ctx, state)
		state.Close() // Release the snapshot now, because the watch may be long-lived.
		e.charge.ShrinkTo(quota.Bytes, 0)
		s.shrink()
	}
	if err == nil {
		err = s.sendChanges(ctx, events)
	}

	if ctx.Err() == nil && !errors.Is(err, errClientGone) {
		s.sendError(err)
	}
	if s.midEvent && s.err == nil {
		panic(http.ErrAbortHandler) // Only an aborted connection tells the client that the event is incomplete.
	}
	return nil // Without an error event, the client reconnects.
}

// parseWatch parses a watch request. resume reports whether it specifies a revision to start after. The Last-Event-ID
// header overrides the "since" parameter, because a reconnecting browser adds the header automatically while reusing
// the original URL.
func (e *exchange) parseWatch() (w *kv.WatchRequest, resume bool, err error) {
	q, err := parseQuery(e.r, "prefix", "since")
	if err != nil {
		return nil, false, err
	}
	w = &kv.WatchRequest{Map: e.mapID}
	if w.Key, w.End, err = prefixRange(q["prefix"]); err != nil {
		return nil, false, err
	}
	name, text := "since", q["since"]
	_, resume = q["since"]
	if values := e.r.Header[httpx.HeaderLastEventID]; len(values) > 0 && values[0] != "" {
		name, text, resume = "Last-Event-ID", singleValue(values), true
	}
	if resume {
		if w.After, err = kv.ParseRevision(text); err != nil {
			return nil, false, problem.Errorf(problem.BadRequest, "%s: %s", name, err)
		}
	}
	return w, resume, nil
}

// changeReader reads a watch's events, charging each until the next is requested.
type changeReader struct {
	service kv.Service
	request kv.WatchRequest // advanced past the events already returned
	source  kv.Watcher      // nil while waiting for quota
	memory  quota.Charge    // for the last event, beyond smallEventBytes
}

func (c *changeReader) open(ctx context.Context) error {
	source, err := c.service.Watch(ctx, new(c.request))
	if err == nil {
		c.source, c.request.Resumed = source, true
	}
	return err
}

func (c *changeReader) close() {
	if c.source != nil {
		c.source.Close()
		c.source = nil
	}
	c.memory.Release()
}

// next is [kv.Watcher.Next]. An event that exceeds the quota is dropped and reread once quota is available. out is the
// watch's writer. After an error, the caller may only call close.
func (c *changeReader) next(ctx context.Context, timeout time.Duration, out *jsonWriter) (kv.Event, error) {
	c.memory.Release()
	for {
		e, err := c.source.Next(ctx, timeout)
		if err != nil {
			return kv.Event{}, err
		}
		needed := int64(e.Size() - smallEventBytes)
		c.memory.ShrinkTo(quota.Bytes, max(0, needed))
		if c.memory.TryAdd(quota.Bytes, needed-c.memory.Amount(quota.Bytes)) == nil {
			if c.request.Advance(&e) || len(e.Entries) == 0 {
				return e, nil
			}
			continue
		}
		c.close()
		out.flush() // Don't delay earlier events behind this one.
		// Wait for twice the size, because an event from another process is charged to the same account on arrival.
		if err := c.memory.Await(ctx, quota.Bytes, 2*needed); err != nil {
			return kv.Event{}, err
		}
		c.memory.ShrinkTo(quota.Bytes, needed)
		if err := c.open(ctx); err != nil {
			return kv.Event{}, err
		}
	}
}

// eventStream sends one watch's server-sent events, as described in docs/http-api.md#watches.
//
// It has no queue: it reads the next change only after writing the previous one, so a slow client's backlog stays in
// the map's history. An event's ID is the revision from which the client resumes, so the client must never mistake part
// of a revision for all of it. Each revision is therefore a single event, however many chunks it spans, and an event
// interrupted by a failure is never terminated.
type eventStream struct {
	*jsonWriter
	controller *http.ResponseController
	lastID     kv.Revision // the latest ID written
	lastSent   time.Time   // when the last chunk was sent
	midEvent   bool        // the last chunk ended mid-event
}

// beginEvents sends the headers for a watch that starts after revision rev, and returns its stream.
func (e *exchange) beginEvents(rev kv.Revision) *eventStream {
	h := e.w.Header()
	h[wire.HeaderRevision] = []string{rev.String()}
	h.Set("Content-Type", httpx.EventsType)
	h["Cache-Control"] = noCache
	h.Set("X-Accel-Buffering", "no") // Disable proxy buffering.
	h.Set("Connection", "close")     // The last write deadline would otherwise outlive the response.
	s := &eventStream{jsonWriter: newJSONWriter(e.w), controller: http.NewResponseController(e.w), lastID: rev}
	s.sendChunk = func(b []byte) error { return s.send(b, chunkTimeout) }
	s.writeRaw("retry: 100\n\n") // The browser's reconnection delay, in milliseconds.
	s.flush()
	return s
}

// send writes and flushes a chunk within timeout.
func (s *eventStream) send(b []byte, timeout time.Duration) error {
	if len(b) == 0 {
		return nil
	}
	if err := s.controller.SetWriteDeadline(time.Now().Add(timeout)); err != nil {
		return fmt.Errorf("set write deadline: %w", err)
	}
	if _, err := s.w.Write(b); err != nil {
		return fmt.Errorf("%w: %w", errClientGone, err)
	}
	if err := s.controller.Flush(); err != nil {
		return fmt.Errorf("%w: %w", errClientGone, err)
	}
	s.lastSent, s.midEvent = time.Now(), !bytes.HasSuffix(b, []byte("\n\n"))
	return nil
}

// beginEvent writes an event's fields up to the start of its data. An id of 0 is omitted.
func (s *eventStream) beginEvent(id kv.Revision, name string) {
	if id > 0 {
		s.writeRaw("id: " + id.String() + "\n")
		s.lastID = id
	}
	s.writeRaw("event: " + name + "\ndata: ")
}

// sendSnapshot sends the state as one event per page. Only the last event has an ID, so a client that disconnects
// earlier has nothing to resume from and gets a new snapshot.
func (s *eventStream) sendSnapshot(ctx context.Context, state *kv.RangeResult) error {
	for first := true; ; first = false {
		entries, err := state.Next(ctx)
		if err != nil {
			return err
		}
		last := state.Last()
		if last {
			s.beginEvent(state.Revision, wire.EventSnapshot)
		} else {
			s.beginEvent(0, wire.EventSnapshot)
		}
		s.writeRaw("{")
		if first {
			s.writeRaw(`"first":true,`)
		}
		if last {
			s.writeRaw(`"last":true,`)
		}
		s.writeRaw(`"items":[`)
		for i, entry := range entries {
			if i > 0 {
				s.writeRaw(",")
			}
			s.writeItem(entry)
		}
		s.writeRaw("]}\n\n")
		if last || s.err != nil {
			s.flush()
			return s.err
		}
	}
}

// sendChanges streams the changes from events until reading or sending fails. It always returns an error.
func (s *eventStream) sendChanges(ctx context.Context, events *changeReader) error {
	partial := false // an event has been started and awaits more changes
	for s.err == nil {
		e, err := events.next(ctx, s.pollTimeout(events.request.After, partial), s.jsonWriter)
		switch {
		case err != nil && partial:
			return errClientGone // An error event cannot be sent inside another event.
		case err != nil:
			return err
		case len(e.Entries) > 0:
			partial = s.writeChanges(e, partial)
		case !partial: // Nothing else may be written inside an event.
			s.writeKeepAlive(e.Revision)
			s.flush()
			s.shrink()
		}
	}
	return s.err
}

// pollTimeout returns how long to wait for the next change. readRev is the revision up to which changes have been read,
// and partial reports whether an event is incomplete. An idle stream wakes only for its keepalive, or when its source
// reports progress earlier.
func (s *eventStream) pollTimeout(readRev kv.Revision, partial bool) time.Duration {
	switch {
	case len(s.buf) > 0 && !partial:
		return 0 // Flush now, unless more changes are ready.
	case partial || readRev > s.lastID:
		return progressInterval
	}
	return max(keepAliveInterval-time.Since(s.lastSent), progressInterval)
}

// writeChanges writes all or part of a transaction's changes and reports whether more parts follow. continued indicates
// that an earlier part started the event.
func (s *eventStream) writeChanges(e kv.Event, continued bool) (partial bool) {
	if !continued {
		s.beginEvent(e.Revision, wire.EventBatch)
		s.writeRaw(`{"revision":"` + e.Revision.String() + `","changes":[`)
	}
	for i, c := range e.Entries {
		if i > 0 || continued {
			s.writeRaw(",")
		}
		s.writeChange(c)
	}
	if !e.Partial {
		s.writeRaw("]}\n\n")
	}
	return e.Partial
}

func (s *eventStream) writeChange(e *kv.Entry) {
	s.writeRaw(`{"key":`)
	s.writeString(kv.KeyText(e.Key))
	switch {
	case e.Deleted():
		s.writeRaw(`,"deleted":true}`)
	case utf8.ValidString(e.Value):
		s.writeRaw(`,"value":`)
		s.writeString(e.Value)
		s.writeRaw("}")
	default:
		s.writeRaw(`,"base64":"`)
		s.writeBase64(e.Value)
		s.writeRaw(`"}`)
	}
}

// writeKeepAlive writes to a stream that has been idle: revision rev as an ID if it is new, and otherwise a comment.
func (s *eventStream) writeKeepAlive(rev kv.Revision) {
	if len(s.buf) > 0 {
		return
	}
	switch idle := time.Since(s.lastSent); {
	case rev > s.lastID && idle >= progressInterval:
		s.writeRaw("id: " + rev.String() + "\n\n")
		s.lastID = rev
	case idle >= keepAliveInterval:
		s.writeRaw(": nothing new\n\n")
	}
}

// sendError makes a best-effort attempt to send the stream's final error.
func (s *eventStream) sendError(err error) {
	s.flush() // The buffer may hold the end of the previous event.
	if text, jsonErr := json.Marshal(httpx.NewErrorBody(err)); jsonErr == nil && s.err == nil {
		_ = s.send(httpx.AppendEvent(nil, "", wire.EventError, text), errorTimeout) // the client may have disconnected
	}
}
