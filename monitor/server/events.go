package server

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/transport/httpx"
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
	if id := r.Header.Get(httpx.HeaderLastEventID); id != "" {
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
// primary change and new history event. A slow subscriber never misses an event that is still in the history.
func (a *api) events(w http.ResponseWriter, r *http.Request) {
	sub, err := parseSubscription(r)
	if err != nil {
		a.Fail(w, r, err)
		return
	}
	primaries, history, changed := a.coordinator.Latest()
	if len(primaries) == 0 {
		a.Fail(w, r, problem.Errorf(problem.NoLeader, "%s", cmp.Or(a.coordinator.Cluster().NotJoinedReason, wire.NoClusterState)))
		return
	}

	out := httpx.NewEventWriter(w)
	out.CanRead = func(id protocol.MapID) bool { return a.users.CheckRead(r.Context(), id) == nil }
	out.KeepAlive = sub.keepAlive
	out.Timeout = eventTimeout
	out.FlushSize = flushSize

	w.Header().Set("X-Accel-Buffering", "no") // Reverse proxies must not buffer the stream.
	w.WriteHeader(http.StatusOK)
	if r.Method == http.MethodHead {
		return
	}

	// The current primaries precede any history that the subscriber has missed.
	if !sub.resume && len(history) > 0 {
		sub.since = history[len(history)-1].ID
	}
	out.ID = strconv.FormatUint(sub.since, 10)
	out.AddPrimaries(primaries)

	started := false
	err = out.Run(r.Context(), nil, func(idle bool) (<-chan struct{}, error) {
		if idle {
			out.AddKeepAlive("keep-alive", !a.membership.IsInQuorum())
		}
		if started {
			primaries, history, changed = a.coordinator.Latest()
		}
		started = true

		for _, e := range eventsAfter(history, sub.since) {
			sub.since = e.ID
			out.ID = strconv.FormatUint(e.ID, 10)
			if a.users.CheckReadAll(r.Context()) == nil {
				out.Add(wire.EventHistory, eventlog.Describe(e))
			}

			// Only a history event proves a deletion, because a map can also be missing from a replaced registry.
			// primaries is never empty, because the default map cannot be deleted.
			if e.Kind == registry.KindMapDeleted {
				out.AddDeleted(primaries[0].Cluster, e.Map, e.MapName)
			}
		}
		out.AddPrimaries(primaries)
		return changed, nil
	})
	if err != nil {
		a.Process.Log.Debug().Func(logs.Sampled()).Err(err).Str("subscriber", r.RemoteAddr).Msg("subscriber disconnected")
	}
}

// eventsAfter returns the events in history whose ID is greater than id.
func eventsAfter(history []registry.HistoryEvent, id uint64) []registry.HistoryEvent {
	from, _ := slices.BinarySearchFunc(history, id+1, func(e registry.HistoryEvent, id uint64) int {
		return cmp.Compare(e.ID, id)
	})
	return history[from:]
}
