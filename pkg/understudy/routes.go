package understudy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// routeTable keeps what the monitors have announced about the primary of each map. The rerouters read it to know
// where to send requests.
//
// One goroutine, in follow, writes it from the event stream of one monitor at a time. Any goroutine may read
// it. mu guards the state, and is never held during network access.
//
// Believing the latest event would be wrong, because monitors differ. One may lag behind, be cut off from the
// others, or belong to another cluster. So three rules hold:
//
//   - The epoch and the version of a map never go back, and a dropped map stays dropped.
//   - The client stays with the first cluster that named a primary.
//   - If a monitor's events do not lead to the primary of the default map, or lack a map that the client uses, the
//     client tries the next monitor.
//
// An outdated view only delays requests. It cannot cause a stale read or a lost write, because a node that is
// no longer the primary cannot complete them: see pkg/protocol/DESIGN.md.
type routeTable struct {
	monitors []string
	log      zerolog.Logger
	changed  wake.Signal // sent when the view of any map may have changed

	mu         sync.Mutex // guards the fields below
	cluster    string     // the cluster's id; "" until a monitor has named a primary
	primaries  map[protocol.MapID]wire.PrimaryEvent
	visible    map[protocol.MapID]bool   // the maps in any event so far; monitors hide those that the user may not see
	names      map[string]protocol.MapID // the results of [Client.Map]
	monitor    string                    // the address of the monitor whose events arrive; "" if there is none
	monitorErr error                     // why the last stream of events failed; nil once a valid event arrives
}

func newRouteTable(monitors []string, log zerolog.Logger) *routeTable {
	return &routeTable{
		monitors:  monitors,
		log:       log,
		primaries: map[protocol.MapID]wire.PrimaryEvent{},
		visible:   map[protocol.MapID]bool{},
		names:     map[string]protocol.MapID{},
	}
}

// get returns the view of a map, and a channel that is closed when that view may have changed.
func (t *routeTable) get(id protocol.MapID) (reroute.Route, <-chan struct{}) {
	changed := t.changed.Next() // Subscribe before reading the state, so that no change is missed.
	t.mu.Lock()
	defer t.mu.Unlock()
	route := reroute.Route{Primary: t.primaries[id], Monitors: t.monitors}
	if route.Primary.Dropped {
		route.Refused = "map " + route.Primary.MapName + " was deleted"
	} else if err := t.accessErrorLocked(id); err != nil {
		route.Refused = err.Error()
	}
	return route, changed
}

// idOf returns the map that was last found under a name, unless it is known to be dropped.
func (t *routeTable) idOf(name string) (protocol.MapID, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	id, ok := t.names[name]
	return id, ok && !t.primaries[id].Dropped
}

func (t *routeTable) setName(name string, id protocol.MapID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.names[name] = id
}

func (t *routeTable) forgetName(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.names, name)
}

// lacksNamedMap reports whether [Client.Map] has found a map that no event has announced. The events then come from a
// process that is behind.
func (t *routeTable) lacksNamedMap() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range t.names {
		if !t.visible[id] {
			return true
		}
	}
	return false
}

// setDropped records a drop that the answer to a request has shown. The events of a node without a monitor lack it.
func (t *routeTable) setDropped(id protocol.MapID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.primaries[id]; !old.Dropped {
		t.primaries[id] = wire.PrimaryEvent{Cluster: old.Cluster, Map: id, MapName: old.MapName, Dropped: true}
		t.changed.Send()
	}
}

// accessError returns why this client has no access to a map, or nil.
func (t *routeTable) accessError(id protocol.MapID) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.accessErrorLocked(id)
}

// accessErrorLocked is accessError for callers that hold mu.
//
// Monitors announce the default map first. So if other maps were announced without it, the user may not see it.
// For all other maps, [Client.Map] has already checked the right.
func (t *routeTable) accessErrorLocked(id protocol.MapID) error {
	switch {
	case problem.CodeOf(t.monitorErr) == problem.Unauthenticated:
		return problem.Errorf(problem.Unauthenticated, "%s", t.monitorErr)
	case id == protocol.DefaultMap && len(t.visible) > 0 && !t.visible[id]:
		return problem.Errorf(problem.Forbidden,
			"user has no permission for map %s: select another map with Map", protocol.DefaultMapName)
	}
	return nil
}

// monitorError returns why no monitor answers, or nil.
func (t *routeTable) monitorError() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.monitorErr
}

// currentMonitor returns the monitor whose events arrive, or "".
func (t *routeTable) currentMonitor() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.monitor
}

// searchTimeout is how long the client stays with a monitor whose events do not lead to the primary. Such a
// monitor may be cut off from the others, and not know of a failover.
const searchTimeout = 500 * time.Millisecond

// errPrimaryNotFound ends the event stream of a monitor after searchTimeout.
var errPrimaryNotFound = errors.New("monitor did not report a reachable primary")

// follow reads the events of one monitor after the other until ctx ends. searchDone reports false while the
// client is still looking for a primary.
func (t *routeTable) follow(ctx context.Context, client *http.Client, searchDone func() bool) {
	// searchStart is when this monitor's first event arrived, or when the primary was last known. It is zero before
	// the first event. Keep-alive messages also reach OnEvent, so the timeout needs no timer.
	var searchStart time.Time
	stream := web.EventStream{HTTP: client, Monitors: t.monitors}
	stream.OnEvent = func(monitor string, e web.Event) error {
		if e.Name == wire.EventPrimary {
			if err := t.handleEvent(monitor, e.Data); err != nil {
				return err
			}
		}
		switch now := time.Now(); {
		case searchStart.IsZero() || searchDone():
			searchStart = now
		case len(t.monitors) > 1 && now.Sub(searchStart) >= searchTimeout:
			return errPrimaryNotFound
		}
		return nil
	}
	stream.OnLost = func(monitor string, err error) error {
		searchStart = time.Time{}
		t.monitorLost(fmt.Errorf("%s: %w", monitor, err))
		t.log.Info().Str("monitor", monitor).Err(err).Msg("monitor lost")
		return nil
	}
	_ = stream.Run(ctx) // Run ends only with ctx, because OnLost returns no error.
}

// handleEvent decodes and applies an event about a primary. An error makes the client change to the next
// monitor.
func (t *routeTable) handleEvent(monitor string, data []byte) error {
	var e wire.PrimaryEvent
	if err := json.Unmarshal(data, &e); err != nil {
		return fmt.Errorf("decode event: %w", err)
	}
	changed, err := t.update(monitor, e)
	if changed {
		t.log.Info().Str("map", e.MapName).Str("primary", e.Name).Str("address", e.Address).
			Uint64("epoch", uint64(e.Epoch)).Str("monitor", monitor).Msg("primary discovered")
	}
	return err
}

// update applies an event about a primary, and reports whether it changed the view. It ignores an outdated
// event. It returns an error for an event of another cluster, where the revisions that this client has seen
// mean nothing.
func (t *routeTable) update(monitor string, e wire.PrimaryEvent) (changed bool, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.visible[e.Map] = true
	t.monitor = monitor
	if e.Cluster == "" || (e.Name == "" && e.Epoch == 0 && !e.Dropped) {
		// The monitor's registry is empty, so its cluster id does not count. Monitors that have lost their registry
		// have a new id until the old registry is rebuilt.
		t.setMonitorError(nil)
		return false, nil
	}
	if t.cluster != "" && e.Cluster != t.cluster {
		return false, fmt.Errorf("cluster mismatch: monitor at %s belongs to cluster %q, expected %q",
			monitor, e.Cluster, t.cluster)
	}
	t.cluster = e.Cluster
	t.setMonitorError(nil)
	old := t.primaries[e.Map]
	outdated := !e.Dropped && (e.Epoch < old.Epoch || e.Version < old.Version)
	if e == old || old.Dropped || outdated {
		return false, nil
	}
	t.primaries[e.Map] = e
	t.changed.Send()
	return true, nil
}

// monitorLost records that the event stream of a monitor has ended, or could not be opened.
func (t *routeTable) monitorLost(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.monitor = ""
	t.setMonitorError(err)
}

// setMonitorError records why no monitor answers. It wakes the rerouters if the error's code changes, because
// requests must fail at once on a wrong password and wait again afterwards. The caller holds mu.
func (t *routeTable) setMonitorError(err error) {
	before := problem.CodeOf(t.monitorErr)
	t.monitorErr = err
	if problem.CodeOf(err) != before {
		t.changed.Send()
	}
}
