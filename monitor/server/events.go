package server

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/maphash"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/daemon/eventlog"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Event stream limits.
const (
	// Subscribers can choose a keep-alive interval within these bounds.
	minKeepAlive = 100 * time.Millisecond
	maxKeepAlive = 10 * time.Second // also the default
	// eventTimeout bounds each write. A slower subscriber is disconnected, and can reconnect to resume.
	eventTimeout = 5 * time.Second
	// flushSize is the buffer size at which events are flushed even if more are pending.
	flushSize = 4 << 10
)

// subscription holds a subscriber's parameters.
type subscription struct {
	since     uint64 // ID of the last history event that the subscriber has seen
	resume    bool   // whether since was specified
	keepAlive time.Duration
}

// parseSubscription parses the parameters of an event stream request. Last-Event-ID takes precedence over since, because
// browsers send that header when they reconnect to the same URL.
func parseSubscription(r *http.Request) (subscription, error) {
	s := subscription{keepAlive: maxKeepAlive}
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return s, problem.Errorf(problem.BadRequest, "invalid query: %v", err)
	}
	for name := range query {
		if name != "since" && name != wire.QueryKeepAlive {
			return s, problem.Errorf(problem.BadRequest,
				"unknown parameter %q: use since and %s", name, wire.QueryKeepAlive)
		}
	}
	name, text := "since", query.Get("since")
	if id := r.Header.Get(web.HeaderLastEventID); id != "" {
		name, text = "Last-Event-ID", id
	}
	if text != "" {
		s.resume = true
		s.since, err = strconv.ParseUint(text, 10, 64)
		if err != nil {
			return s, problem.Errorf(problem.BadRequest,
				"invalid %s %q: must be a numeric event ID", name, text)
		}
	}
	if text := query.Get(wire.QueryKeepAlive); text != "" {
		s.keepAlive, err = time.ParseDuration(text)
		if err != nil || s.keepAlive < minKeepAlive || s.keepAlive > maxKeepAlive {
			return s, problem.Errorf(problem.BadRequest,
				"invalid %s %q: must be a duration from %s to %s", wire.QueryKeepAlive, text, minKeepAlive, maxKeepAlive)
		}
	}
	return s, nil
}

// events serves GET /v1/events as server-sent events. It sends the current primary of each map, followed by every
// primary change and new history event.
func (a *api) events(w http.ResponseWriter, r *http.Request) {
	sub, err := parseSubscription(r)
	if err != nil {
		a.Fail(w, r, err)
		return
	}
	state := latestState(a.coordinator)
	if len(state.primaries) == 0 {
		a.Fail(w, r, problem.Errorf(problem.NoLeader, "%s", cmp.Or(a.coordinator.Cluster().NotJoinedReason, wire.NoClusterState)))
		return
	}
	h := w.Header()
	h.Set("Content-Type", web.EventsType)
	h.Set("Cache-Control", "no-store")
	h.Set("X-Accel-Buffering", "no") // Reverse proxies must not buffer the stream.
	h.Set("Connection", "close")     // The write deadline would affect later requests.
	w.WriteHeader(http.StatusOK)
	if r.Method == http.MethodHead {
		return
	}
	writer := eventWriter{
		out:            w,
		controller:     http.NewResponseController(w),
		lastID:         sub.since,
		primaries:      map[protocol.MapID]uint64{},
		seed:           maphash.MakeSeed(),
		canReadHistory: func() bool { return a.users.CheckReadAll(r.Context()) == nil },
		canReadMap:     func(id protocol.MapID) bool { return a.users.CheckRead(r.Context(), id) == nil },
	}
	if err := writer.run(r.Context(), a.coordinator, state, sub); err != nil {
		a.Process.Log.Debug().Func(logs.Sampled()).Err(err).Str("subscriber", r.RemoteAddr).Msg("subscriber disconnected")
	}
}

// eventWriter streams events to one subscriber from the request's goroutine. Instead of queueing events, it diffs the
// coordinator's latest state against what it has already sent, so a slow subscriber neither consumes memory nor delays
// anything else. Such a subscriber may miss intermediate primary states, but never an event that is still in the
// history.
type eventWriter struct {
	out            http.ResponseWriter
	controller     *http.ResponseController
	canReadHistory func() bool               // reports whether the subscriber may read the history
	canReadMap     func(protocol.MapID) bool // reports whether the subscriber may read a map
	primaries      map[protocol.MapID]uint64 // hash of the last event sent per map; far smaller than a copy
	seed           maphash.Seed              // seed for those hashes
	lastID         uint64                    // ID of the last history event sent or skipped
	buf            []byte                    // unflushed events
}

// clusterState holds the results of [apiCoordinator].Latest.
type clusterState struct {
	primaries []wire.PrimaryEvent
	history   []registry.HistoryEvent
	changed   <-chan struct{}
}

func latestState(c apiCoordinator) (state clusterState) {
	state.primaries, state.history, state.changed = c.Latest()
	return state
}

// run sends events until the subscriber disconnects or the monitor stops.
func (w *eventWriter) run(ctx context.Context, c apiCoordinator, state clusterState, sub subscription) error {
	if !sub.resume && len(state.history) > 0 {
		w.lastID = state.history[len(state.history)-1].ID
	}
	if err := w.sendPrimaries(state.primaries); err != nil {
		return err
	}
	keepAlive := time.NewTicker(sub.keepAlive)
	defer keepAlive.Stop()
	for {
		if err := w.send(state.primaries, state.history); err != nil {
			return err
		}
		if state.changed == nil {
			return nil
		}
		keepAlive.Reset(sub.keepAlive)
		select {
		case <-ctx.Done():
			return nil
		case <-state.changed:
		case <-keepAlive.C:
			w.buf = web.AppendComment(w.buf, "keep-alive")
		}
		state = latestState(c)
	}
}

// send sends the events that the subscriber has not yet received.
func (w *eventWriter) send(primaries []wire.PrimaryEvent, history []registry.HistoryEvent) error {
	from, _ := slices.BinarySearchFunc(history, w.lastID+1, func(e registry.HistoryEvent, id uint64) int {
		return cmp.Compare(e.ID, id)
	})
	for _, e := range history[from:] {
		w.lastID = e.ID
		if w.canReadHistory() {
			if err := w.add(wire.EventHistory, eventlog.Describe(e)); err != nil {
				return err
			}
		}
		if e.Kind != registry.KindMapDeleted || !w.canReadMap(e.Map) {
			continue
		}
		delete(w.primaries, e.Map)
		// primaries is never empty, because the default map cannot be deleted.
		dropped := wire.PrimaryEvent{Cluster: primaries[0].Cluster, Map: e.Map, MapName: e.MapName, Dropped: true}
		if err := w.add(wire.EventPrimary, dropped); err != nil {
			return err
		}
	}
	if err := w.sendPrimaries(primaries); err != nil {
		return err
	}
	return w.flush()
}

// sendPrimaries adds an event for each primary that has changed. It does not report a missing map as deleted, because
// the registry may have been replaced; only a history event proves a deletion.
func (w *eventWriter) sendPrimaries(primaries []wire.PrimaryEvent) error {
	for _, p := range primaries {
		hash := maphash.Comparable(w.seed, p)
		if hash == w.primaries[p.Map] || !w.canReadMap(p.Map) {
			continue
		}
		w.primaries[p.Map] = hash
		if err := w.add(wire.EventPrimary, p); err != nil {
			return err
		}
	}
	return nil
}

// add buffers an event, and flushes the buffer if it is full.
func (w *eventWriter) add(name string, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode event: %w", err)
	}
	w.buf = web.AppendEvent(w.buf, strconv.FormatUint(w.lastID, 10), name, text)
	if len(w.buf) >= flushSize {
		return w.flush()
	}
	return nil
}

// flush writes the buffered events to the subscriber, subject to eventTimeout.
func (w *eventWriter) flush() error {
	if len(w.buf) == 0 {
		return nil
	}
	err := w.controller.SetWriteDeadline(time.Now().Add(eventTimeout))
	if err != nil && !errors.Is(err, http.ErrNotSupported) {
		return fmt.Errorf("set write deadline: %w", err)
	}
	_, err = w.out.Write(w.buf)
	if err == nil {
		err = w.controller.Flush()
	}
	if err != nil {
		return fmt.Errorf("send events: %w", err)
	}
	w.buf = w.buf[:0]
	return nil
}
