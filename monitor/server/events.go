package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Limits of an event stream.
const (
	minKeepAlive = 100 * time.Millisecond
	maxKeepAlive = 10 * time.Second // also the default
	// eventTimeout bounds each write. A slower subscriber is disconnected; it can connect again
	// and continue.
	eventTimeout = 5 * time.Second
)

// subscription holds the parameters of a subscriber.
type subscription struct {
	since     uint64 // id of the newest history event that the subscriber has seen
	resume    bool   // since was given
	keepAlive time.Duration
}

// subscriptionOf reads the parameters. Last-Event-ID takes precedence over since: browsers send
// it when they reconnect to the same URL.
func subscriptionOf(r *http.Request) (subscription, error) {
	s := subscription{keepAlive: maxKeepAlive}
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return s, problem.Errorf(problem.BadRequest, "the query cannot be read: %v", err)
	}
	for name := range query {
		if name != "since" && name != wire.QueryKeepAlive {
			return s, problem.Errorf(problem.BadRequest, "unknown parameter %q: use since and %s", name, wire.QueryKeepAlive)
		}
	}
	name, text := "since", query.Get("since")
	if id := r.Header.Get(web.HeaderLastEventID); id != "" {
		name, text = "Last-Event-ID", id
	}
	if text != "" {
		s.resume = true
		if s.since, err = strconv.ParseUint(text, 10, 64); err != nil {
			return s, problem.Errorf(problem.BadRequest, "%s is %q: it must be the id of an event, a number", name, text)
		}
	}
	if text := query.Get(wire.QueryKeepAlive); text != "" {
		s.keepAlive, err = time.ParseDuration(text)
		if err != nil || s.keepAlive < minKeepAlive || s.keepAlive > maxKeepAlive {
			return s, problem.Errorf(problem.BadRequest, "%s is %q: it must be a duration from %s to %s", wire.QueryKeepAlive, text, minKeepAlive, maxKeepAlive)
		}
	}
	return s, nil
}

// events answers GET /v1/events.
func (a *api) events(w http.ResponseWriter, r *http.Request) {
	sub, err := subscriptionOf(r)
	if err != nil {
		a.Fail(w, r, err)
		return
	}
	now := latestOf(a.coordinator)
	if len(now.primaries) == 0 {
		a.Fail(w, r, problem.Errorf(problem.NoLeader, "%s", cmp.Or(a.coordinator.Cluster().Unknown, wire.NotKnown)))
		return
	}
	h := w.Header()
	h.Set("Content-Type", web.EventsType)
	h.Set("Cache-Control", "no-store")
	h.Set("X-Accel-Buffering", "no") // stops reverse proxies from buffering
	h.Set("Connection", "close")     // the write deadline would affect later requests
	w.WriteHeader(http.StatusOK)
	if r.Method == http.MethodHead {
		return
	}
	t := eventWriter{
		w: w, to: http.NewResponseController(w), sent: sub.since, primaries: map[protocol.MapID]wire.PrimaryEvent{},
		history: a.users.MayReadAll(r.Context()) == nil, shows: func(id protocol.MapID) bool { return a.users.MayRead(r.Context(), id) == nil },
	}
	if err := t.run(r.Context(), a.coordinator, now, sub); err != nil {
		a.Process.Log.Debug().Err(err).Str("subscriber", r.RemoteAddr).Msg("subscriber lost")
	}
}

// eventWriter sends events to one subscriber. A slow subscriber misses intermediate states of
// the primary, but no event of the history.
type eventWriter struct {
	w         http.ResponseWriter
	to        *http.ResponseController
	history   bool                                 // the subscriber may see the history
	shows     func(protocol.MapID) bool            // it may see this map
	primaries map[protocol.MapID]wire.PrimaryEvent // as last sent
	sent      uint64                               // id of the newest history event that was sent
	buf       []byte
}

// latest is the result of [apiCoordinator].Latest.
type latest struct {
	primaries []wire.PrimaryEvent
	history   []registry.HistoryEvent
	changed   <-chan struct{}
}

func latestOf(c apiCoordinator) (n latest) {
	n.primaries, n.history, n.changed = c.Latest()
	return n
}

// run sends events until the subscriber disconnects or the monitor stops.
func (t *eventWriter) run(ctx context.Context, c apiCoordinator, now latest, sub subscription) error {
	if !sub.resume && len(now.history) > 0 {
		t.sent = now.history[len(now.history)-1].ID
	}
	if err := t.sendPrimaries(now.primaries); err != nil {
		return err
	}
	quiet := time.NewTicker(sub.keepAlive)
	defer quiet.Stop()
	for {
		if err := t.send(now.primaries, now.history); err != nil {
			return err
		}
		if now.changed == nil {
			return nil
		}
		quiet.Reset(sub.keepAlive)
		select {
		case <-ctx.Done():
			return nil
		case <-now.changed:
		case <-quiet.C:
			t.buf = web.AppendComment(t.buf, "keep-alive")
		}
		now = latestOf(c)
	}
}

// send sends the events that the subscriber has not received yet.
func (t *eventWriter) send(primaries []wire.PrimaryEvent, history []registry.HistoryEvent) error {
	from, _ := slices.BinarySearchFunc(history, t.sent+1, func(e registry.HistoryEvent, id uint64) int {
		return cmp.Compare(e.ID, id)
	})
	for _, e := range history[from:] {
		t.sent = e.ID
		if t.history {
			if err := t.add(wire.EventHistory, e); err != nil {
				return err
			}
		}
		if e.Kind != "map-dropped" || !t.shows(e.Map) {
			continue
		}
		delete(t.primaries, e.Map)
		dropped := wire.PrimaryEvent{Cluster: primaries[0].Cluster, Map: e.Map, MapName: e.MapName, Dropped: true} // the default map is always there
		if err := t.add(wire.EventPrimary, dropped); err != nil {
			return err
		}
	}
	if err := t.sendPrimaries(primaries); err != nil {
		return err
	}
	return t.flush()
}

// sendPrimaries sends what has changed of the primaries. A map may be missing that was not
// dropped: the registry may have been replaced.
func (t *eventWriter) sendPrimaries(now []wire.PrimaryEvent) error {
	for _, p := range now {
		if p == t.primaries[p.Map] || !t.shows(p.Map) {
			continue
		}
		t.primaries[p.Map] = p
		if err := t.add(wire.EventPrimary, p); err != nil {
			return err
		}
	}
	return nil
}

// add appends an event to the buffer.
func (t *eventWriter) add(name string, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode an event: %w", err)
	}
	t.buf = web.AppendEvent(t.buf, strconv.FormatUint(t.sent, 10), name, text)
	return nil
}

func (t *eventWriter) flush() error {
	if len(t.buf) == 0 {
		return nil
	}
	if err := t.to.SetWriteDeadline(time.Now().Add(eventTimeout)); err != nil && !errors.Is(err, http.ErrNotSupported) {
		return fmt.Errorf("set the write deadline: %w", err)
	}
	_, err := t.w.Write(t.buf)
	if err == nil {
		err = t.to.Flush()
	}
	if err != nil {
		return fmt.Errorf("send events: %w", err)
	}
	t.buf = t.buf[:0]
	return nil
}
