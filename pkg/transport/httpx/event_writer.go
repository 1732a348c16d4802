package httpx

import (
	"context"
	"encoding/json"
	"fmt"
	"hash/maphash"
	"net/http"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// sentEntryBytes is the memory in bytes that an [EventWriter] is assumed to use to track one map's primary.
const sentEntryBytes = 200

// EventWriter serves the stream that [EventStream] reads, to one subscriber and from the request's goroutine.
//
// Instead of queueing events, it diffs the server's latest state against what it has already sent, so a slow subscriber
// neither consumes memory nor delays anything else. Such a subscriber may miss intermediate primaries.
type EventWriter struct {
	// CanRead reports whether the subscriber may read a map. By default, it may read all of them.
	CanRead func(protocol.MapID) bool
	// KeepAlive is the longest interval between updates. The default is the one that [EventStream] requests.
	KeepAlive time.Duration
	// Timeout bounds each write, and defaults to [ResponseTimeout]. A slower subscriber is disconnected.
	Timeout time.Duration
	// FlushSize is the buffer size in bytes at which events are written during an update. By default, they are written
	// only after it.
	FlushSize int
	// ID is the ID of the events added from now on. If it is empty, they have none.
	ID string

	out  http.ResponseWriter
	sent map[protocol.MapID]uint64 // hash of the last event sent per map; far smaller than a copy
	seed maphash.Seed              // seed for those hashes
	buf  []byte                    // unflushed events
	err  error                     // the first error, after which nothing is written
}

// NewEventWriter sets the response headers for an event stream, and returns a writer with the default settings.
func NewEventWriter(out http.ResponseWriter) *EventWriter {
	h := out.Header()
	h.Set("Content-Type", EventsType)
	h.Set("Cache-Control", "no-store")
	h.Set("Connection", "close") // The write deadline would affect later requests.

	return &EventWriter{
		CanRead:   func(protocol.MapID) bool { return true },
		KeepAlive: keepAliveInterval,
		Timeout:   ResponseTimeout,
		out:       out,
		sent:      map[protocol.MapID]uint64{},
		seed:      maphash.MakeSeed(),
	}
}

// Run calls update and writes what it has added: immediately, after each change, and whenever KeepAlive passes without
// one. In the last case idle is true, and update must add at least a comment.
//
// update returns a channel that is closed on the next change, or nil to end the stream after this update. Run also
// returns when ctx is done or stop, which may be nil, is closed. It returns an error if update or a write fails.
func (w *EventWriter) Run(ctx context.Context, stop <-chan struct{}, update func(idle bool) (<-chan struct{}, error)) error {
	for idle := false; ; {
		changed, err := update(idle)
		if err != nil {
			return err
		}
		w.flush()
		if w.err != nil || changed == nil {
			return w.err
		}

		select {
		case <-ctx.Done():
			return nil
		case <-stop:
			return nil
		case <-changed:
			idle = false
		case <-time.After(w.KeepAlive):
			idle = true
		}
	}
}

// AddPrimaries adds an event for each readable map whose primary has changed. The default map must come first, or the
// client would conclude that it has no permission for it. A missing map is not reported; see [EventWriter.AddDeleted].
func (w *EventWriter) AddPrimaries(primaries []wire.PrimaryEvent) {
	for _, p := range primaries {
		hash := maphash.Comparable(w.seed, p)
		if hash != w.sent[p.Map] && w.CanRead(p.Map) {
			w.sent[p.Map] = hash
			w.Add(wire.EventPrimary, p)
		}
	}
}

// AddDeleted adds the event for a deleted map, if the map is readable.
func (w *EventWriter) AddDeleted(cluster string, id protocol.MapID, name string) {
	if w.CanRead(id) {
		delete(w.sent, id)
		w.Add(wire.EventPrimary, wire.PrimaryEvent{Cluster: cluster, Map: id, MapName: name, Dropped: true})
	}
}

// Add adds an event with v as its JSON data.
func (w *EventWriter) Add(name string, v any) {
	if w.err != nil {
		return
	}
	text, err := json.Marshal(v)
	if err != nil {
		w.err = fmt.Errorf("encode event: %w", err)
		return
	}

	w.buf = AppendEvent(w.buf, w.ID, name, text)
	if w.FlushSize > 0 && len(w.buf) >= w.FlushSize {
		w.flush()
	}
}

// AddKeepAlive adds a comment. isStale tells the subscriber that this server is out of touch with the monitors' leader,
// so it might not announce a failover.
func (w *EventWriter) AddKeepAlive(comment string, isStale bool) {
	if isStale {
		w.buf = append(w.buf, fieldStale+": true\n"...)
	}
	w.buf = AppendComment(w.buf, comment)
}

// Size returns the memory in bytes that w currently uses, for charging to a quota.
func (w *EventWriter) Size() int64 { return int64(cap(w.buf) + sentEntryBytes*len(w.sent)) }

// flush writes the buffered events to the subscriber.
func (w *EventWriter) flush() {
	if w.err != nil || len(w.buf) == 0 {
		return
	}

	control := http.NewResponseController(w.out)
	_, err := chunkWriter{w.out, control, w.Timeout}.Write(w.buf)
	if err == nil {
		err = control.Flush()
	}
	if err != nil {
		w.err = fmt.Errorf("send events: %w", err)
	}
	w.buf = nil // An idle stream must not retain the buffer of its largest update.
}
