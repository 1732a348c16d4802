package clusterclient

import (
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// routeTable caches each map's primary as announced by the monitors. The routers consult it to route requests.
//
// A [subscription] updates it, and any goroutine may read it. mu guards the state and is never held during network I/O.
//
// The latest event cannot simply be trusted, because a monitor may be lagging, partitioned from its peers, or part of a
// different cluster. Three rules apply:
//
//   - A map's epoch and version never decrease, and a deleted map stays deleted.
//   - The client is pinned to the first cluster that announces a primary.
//   - If the current monitor may have missed a change, the client consults the others.
//
// A stale route only delays requests. It cannot cause a stale read or a lost write, because a deposed primary cannot
// complete them; see PROTOCOL.md.
type routeTable struct {
	addresses *addressBook
	log       zerolog.Logger
	changed   wake.Signal // signaled when any route may have changed

	mu        sync.Mutex // guards the fields below
	cluster   string     // cluster ID; empty until a monitor announces a primary
	primaries map[protocol.MapID]wire.PrimaryEvent
	visible   map[protocol.MapID]bool   // maps announced so far; monitors omit those the user cannot access
	names     map[string]protocol.MapID // cached results of [Cluster.FindMap]
	local     map[string]bool           // whether the nodes of pairs are on this machine, by address
	monitor   string                    // address of the monitor providing events; empty if none
	responder string                    // address that sent the latest valid event, including a consulted one
	keptAlive bool                      // an event stream has delivered a keep-alive
	failures  addrlist.Failures         // of the event streams; cleared by a valid event

	// missedSince holds when another monitor announced a route, until the current monitor does too.
	missedSince map[protocol.MapID]time.Time
}

func newRouteTable(addresses *addressBook, log zerolog.Logger) *routeTable {
	return &routeTable{
		addresses: addresses,
		log:       log,
		primaries: map[protocol.MapID]wire.PrimaryEvent{},
		visible:   map[protocol.MapID]bool{},
		names:     map[string]protocol.MapID{},

		missedSince: map[protocol.MapID]time.Time{},
	}
}

// get returns a map's route, and a channel that is closed when the route may have changed.
func (t *routeTable) get(id protocol.MapID) (routing.Route, <-chan struct{}) {
	changed := t.changed.Next() // Subscribe before reading the state, so that no change is missed.
	t.mu.Lock()
	defer t.mu.Unlock()
	route := routing.Route{
		Primary:         t.primaries[id],
		Monitors:        t.detoursLocked(),
		IsLoginRejected: t.isUnauthenticatedLocked(),
	}
	route.LocalPartner = t.localPartnerLocked(route.Primary)

	switch err := t.accessErrorLocked(id); {
	case route.Primary.Dropped:
		route.RejectReason = "map " + route.Primary.MapName + " was deleted"
	case t.isRejectedLocked():
		route.RejectReason = t.failures.Cause().Error()
	case problem.CodeOf(err) == problem.Forbidden:
		route.RejectReason = err.Error()
	}
	return route, changed
}

// detoursLocked returns the processes that may forward requests to an unreachable primary. A hint is among them only if it
// has responded, because each useless detour delays the others.
func (t *routeTable) detoursLocked() []string {
	if t.responder == "" || !t.addresses.isHint(t.responder) {
		return t.addresses.configured
	}
	return append([]string{t.responder}, t.addresses.configured...)
}

// isRejectedLocked reports whether requests should fail instead of waiting, because no address can be used. Once the
// client has reached its cluster, only a rejected login counts: a certificate mismatch may be a rotation in progress.
func (t *routeTable) isRejectedLocked() bool {
	return t.addresses.allReject(t.failures) && (t.cluster == "" || t.isUnauthenticatedLocked())
}

func (t *routeTable) isUnauthenticatedLocked() bool {
	return len(t.failures) > 0 && problem.CodeOf(t.failures.Cause()) == problem.Unauthenticated
}

// cachedID returns the cached ID for name, unless that map is known to have been deleted.
func (t *routeTable) cachedID(name string) (protocol.MapID, bool) {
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

func (t *routeTable) evictName(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.names, name)
}

// hasUnannouncedMap reports whether [Cluster.FindMap] has resolved a map that no event has announced, which means that the
// event source is lagging.
func (t *routeTable) hasUnannouncedMap() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range t.names {
		if !t.visible[id] {
			return true
		}
	}
	return false
}

// markDeleted records a map deletion learned from a response. A node with no monitor connection does not announce
// deletions in its event stream.
func (t *routeTable) markDeleted(id protocol.MapID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.primaries[id]; !old.Dropped {
		t.primaries[id] = wire.PrimaryEvent{Cluster: old.Cluster, Map: id, MapName: old.MapName, Dropped: true}
		t.changed.Broadcast()
	}
}

// accessError returns an error if the client is denied access to the map.
func (t *routeTable) accessError(id protocol.MapID) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.accessErrorLocked(id)
}

// accessErrorLocked is like accessError, but the caller must hold mu.
//
// Monitors announce the default map first, so if only other maps have been announced, the user has no permission for
// it. For other maps, [Cluster.FindMap] has already checked the permission.
func (t *routeTable) accessErrorLocked(id protocol.MapID) error {
	switch {
	case t.isUnauthenticatedLocked():
		return problem.Errorf(problem.Unauthenticated, "%s", t.failures.Cause())
	case id == protocol.DefaultMap && len(t.visible) > 0 && !t.visible[id]:
		return problem.Errorf(problem.Forbidden,
			"user has no permission for map %s: select another map with --map, or with Client.Map in Go",
			protocol.DefaultMapName)
	}
	return nil
}

func (t *routeTable) recordKeepAlive() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.keptAlive = true
}

// seesNoMap reports whether an event stream has worked but no map was ever announced, as for a user without grants. That
// is no reason to reject requests, because a node that has just started can have nothing to announce either.
func (t *routeTable) seesNoMap() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.keptAlive && len(t.visible) == 0
}

// monitorError returns the reason no monitor is responding, or nil.
func (t *routeTable) monitorError() *addrlist.Error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.failures.Cause()
}

// currentMonitor returns the address of the monitor providing events, or "" if there is none.
func (t *routeTable) currentMonitor() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.monitor
}

// lastResponder returns the address that sent the latest valid event, or "" if none has.
func (t *routeTable) lastResponder() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.responder
}

// monitorLag returns for how long the current monitor has failed to announce a route that another one has, or 0.
func (t *routeTable) monitorLag() (lag time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, since := range t.missedSince {
		lag = max(lag, time.Since(since))
	}
	return lag
}

// handleEvent decodes a primary event and passes it to update. After an error, the caller must close the stream.
func (t *routeTable) handleEvent(monitor string, data []byte, update func(string, wire.PrimaryEvent) (bool, error)) error {
	var e wire.PrimaryEvent
	if err := json.Unmarshal(data, &e); err != nil {
		return fmt.Errorf("decode event: %w", err)
	}
	changed, err := update(monitor, e)
	if changed {
		t.addresses.addNodes(e.Address, e.Partner)
		t.log.Info().Str("map", e.MapName).Str("primary", e.Name).Str("address", e.Address).
			Uint64("epoch", uint64(e.Epoch)).Str("monitor", monitor).Msg("primary discovered")
	}
	return err
}

// update applies an event of the current monitor and reports whether the route changed. Stale events are ignored. An event
// from a different cluster is an error, because the revisions this client has seen are meaningless there.
func (t *routeTable) update(monitor string, e wire.PrimaryEvent) (changed bool, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.visible[e.Map] = true
	if t.monitor != monitor {
		t.monitor = monitor
		clear(t.missedSince) // The time that it took to connect is not lag.
	}

	if isFromEmptyRegistry(e) {
		// The monitor's registry is empty, so ignore its cluster ID. Monitors that have lost their registry use a new
		// ID until the registry is rebuilt.
		t.clearFailuresLocked()
		return false, nil
	}
	if err := t.pinClusterLocked(monitor, e.Cluster); err != nil {
		return false, err
	}
	t.setResponderLocked(monitor)
	t.clearFailuresLocked()

	old := t.primaries[e.Map]
	if isOlder(e, old) {
		return false, nil
	}
	delete(t.missedSince, e.Map)
	if e == old || old.Dropped {
		return false, nil
	}
	t.primaries[e.Map] = e
	t.changed.Broadcast()
	return true, nil
}

// updateIfNewer is like update, for any other monitor. It ignores events for the known configuration, because monitors
// can disagree on whether its primary is serving.
func (t *routeTable) updateIfNewer(monitor string, e wire.PrimaryEvent) (changed bool, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if isFromEmptyRegistry(e) {
		return false, nil
	}
	if err := t.pinClusterLocked(monitor, e.Cluster); err != nil {
		return false, err
	}
	t.setResponderLocked(monitor)
	t.visible[e.Map] = true

	if old := t.primaries[e.Map]; isOlder(e, old) || !isOlder(old, e) {
		return false, nil
	}
	t.missedSince[e.Map] = time.Now()
	t.primaries[e.Map] = e
	t.changed.Broadcast()
	return true, nil
}

func (t *routeTable) setResponderLocked(address string) {
	if address != t.responder && t.addresses.isHint(address) {
		t.changed.Broadcast() // It is a new detour.
	}
	t.responder = address
}

// pinClusterLocked records the first cluster ID, and returns an error for any other.
func (t *routeTable) pinClusterLocked(monitor, cluster string) error {
	if t.cluster != "" && cluster != t.cluster {
		return fmt.Errorf("cluster mismatch (monitor at %s belongs to cluster %q, expected %q): "+
			"if the cluster was re-created, restart this client or proxy", monitor, cluster, t.cluster)
	}
	t.cluster = cluster
	return nil
}

func isFromEmptyRegistry(e wire.PrimaryEvent) bool {
	return e.Cluster == "" || (e.Name == "" && e.Epoch == 0 && !e.Dropped)
}

// isOlder reports whether a lags b in epoch or version, or precedes the deletion that b announces.
func isOlder(a, b wire.PrimaryEvent) bool {
	return !a.Dropped && (b.Dropped || a.Epoch < b.Epoch || a.Version < b.Version)
}

// monitorLost records that a monitor's event stream was closed or could not be opened.
func (t *routeTable) monitorLost(monitor string, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.monitor = ""
	clear(t.missedSince)
	if errors.Is(err, httpx.ErrMonitorStale) {
		return // The monitor did respond.
	}
	if failure := (addrlist.Error{Address: monitor, Err: err}); t.addresses.isHint(monitor) && !failure.IsPermanent() {
		return // Errors should name an address that the user knows.
	}

	wasRejected, wasUnauthenticated := t.isRejectedLocked(), t.isUnauthenticatedLocked()
	t.failures.Add(monitor, err)
	if t.isRejectedLocked() != wasRejected || t.isUnauthenticatedLocked() != wasUnauthenticated {
		t.changed.Broadcast()
	}
}

// clearFailuresLocked records that a monitor responds, so that requests wait for a primary again.
func (t *routeTable) clearFailuresLocked() {
	if t.addresses.allReject(t.failures) || t.isUnauthenticatedLocked() {
		t.changed.Broadcast()
	}
	t.failures = nil
}
