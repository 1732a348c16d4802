package server

import (
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/proxywatch"
	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/wire"
)

const (
	// maxHeartbeatAge is how long an encoded heartbeat is reused. This covers all monitors, because their heartbeats
	// are due at about the same time.
	maxHeartbeatAge = 5 * time.Millisecond
	// mapReportInterval is how often map reports are refreshed when no replica has signaled a change. Non-urgent
	// changes are not signaled.
	mapReportInterval = time.Second
)

// reporter assembles the node's report, which heartbeats, status responses and metrics share. It reads the other parts
// from memory, so it never blocks on I/O. It is safe for concurrent use.
type reporter struct {
	env
	registry *registryCache
	monitors *monitorList
	replicas *replicaManager
	shared   *replica.Shared
	peers    *peerWatcher
	disk     *diskWatcher
	requests *requestCounters
	memory   *memoryTracker

	monitorPorts *daemon.PortProbe
	proxies      *proxywatch.Watcher

	cache    heartbeatCache
	stopping atomic.Bool // set by announceStop
}

// reportNow makes every heartbeat loop immediately send a heartbeat with the node's current state.
func (r *reporter) reportNow() {
	r.cache.invalidate()
	r.monitors.heartbeatNow()
}

// announceStop reports from now on that this node is stopping, so that the monitors move its roles to other nodes.
func (r *reporter) announceStop() {
	r.stopping.Store(true)
	r.reportNow()
}

// heartbeatCache holds the last encoded heartbeat, shared by all heartbeat loops.
type heartbeatCache struct {
	mu         sync.Mutex // guards the fields below
	message    heartbeat.Message
	encodedAt  time.Time // zero if the message is invalid
	mapsReadAt time.Time // when message.Maps was collected; zero if stale
	changes    uint64    // [replica.Shared.Changes] at mapsReadAt
}

// invalidate forces the next heartbeat to collect the node's entire state again.
func (c *heartbeatCache) invalidate() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.encodedAt, c.mapsReadAt = time.Time{}, time.Time{}
}

// encodeHeartbeat returns the cached heartbeat if it is fresh, and otherwise encodes a new one. Unchanged map reports
// are reused, so that connections need not resend them.
func (r *reporter) encodeHeartbeat() (heartbeat.Message, error) {
	c := &r.cache
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.encodedAt) < maxHeartbeatAge {
		return c.message, nil
	}
	now, next := time.Now(), c.message
	hb := r.baseHeartbeat()
	if a := r.registry.Load(); a != nil && a.Users.Version < hb.UsersVersion {
		hb.Users = new(r.registry.users.List()) // the registry has lost the latest user list and recovers it from here
	}
	encoded, err := json.Marshal(hb)
	if err != nil {
		return next, fmt.Errorf("encode heartbeat: %w", err)
	}
	next.Beat = encoded
	if changes := r.shared.Changes(); changes != c.changes || now.Sub(c.mapsReadAt) >= mapReportInterval {
		next.Maps = new(protocol.NodeReport)
		r.addMapReports(next.Maps)
		c.mapsReadAt, c.changes = now, changes
	}
	c.encodedAt, c.message = now, next
	return next, nil
}

// Status returns the node's full current report, bypassing the cache.
func (r *reporter) Status() wire.Heartbeat {
	hb := r.baseHeartbeat()
	r.addMapReports(&hb.NodeReport)
	return hb
}

// baseHeartbeat returns the node's report without the parts added by [reporter.addMapReports].
func (r *reporter) baseHeartbeat() wire.Heartbeat {
	hb := wire.Heartbeat{
		V:                wire.Format,
		Sent:             r.opts.WallClock(),
		Requests:         r.requests.latencies.read(),
		RequestPaths:     r.requests.paths.read(),
		RequestStats:     r.requests.stats.Read(),
		AllowKill:        r.opts.AllowKill,
		Encryption:       r.opts.EncryptionStatus(),
		RestartFault:     r.opts.RestartFault(),
		UnusableSettings: r.opts.UnusableSettings(),
		Memory:           r.shared.Memory(),
		Budgets:          r.shared.Budgets(r.registry.nodeName),
		Proxies:          r.proxies.Statuses(),
		Cluster:          r.dir.Cluster(),
		Name:             r.opts.Name,
		UUID:             r.dir.UUID(),
		Incarnation:      r.dir.Incarnation(),
		Address:          r.opts.Address(),
		Priority:         r.opts.Priority,
		Stopping:         r.stopping.Load(),
		Build:            r.opts.Build,
		Level:            r.registry.level(),
		Monitors:         len(r.opts.Monitors),
		UsersVersion:     r.registry.users.List().Version,
		Generation:       *r.registry.generation.Load(),
	}
	hb.Memory.Requested = r.opts.RequestedMemory
	if r.opts.Async {
		// Priority 0 prevents promotion if the node is registered as an ordinary one, because there are too many.
		hb.Async = true
		hb.Priority = 0
	}

	replicas := r.replicas.Replicas()
	r.peers.addTo(&hb, replicas)
	hb.CannotConnect = slices.Concat(r.monitorPorts.Failing(), r.peers.blockedAddresses())
	hb.Disk = r.disk.report(replicas)
	return hb
}

// addMapReports adds each replica's report, the deleted maps, and the node's overall state.
func (r *reporter) addMapReports(report *protocol.NodeReport) {
	report.Dropped, report.Maps = r.dir.Dropped(), []protocol.MapReport{}
	for _, lr := range r.replicas.All() {
		status := protocol.MapReport{
			Map:   lr.ID,
			Role:  protocol.RoleNone,
			State: protocol.StateCorrupt,
			Epoch: r.dir.AcceptedEpoch(lr.ID),
		}
		if lr.Replica != nil {
			status = lr.Replica.Status()
		}
		status.Name = lr.Name
		if status.Version == 0 {
			status.Limit = r.memory.storedLimit(lr.ID)
		}
		report.Maps = append(report.Maps, status)
	}
	report.State = r.overallState(report.Maps)
}

// statePrecedence ranks replica states. A node reports the first state that any of its replicas is in.
var statePrecedence = []protocol.State{
	protocol.StateCorrupt,
	protocol.StateDraining,
	protocol.StatePrimaryAlone,
	protocol.StatePrimary,
	protocol.StateMaintenance,
	protocol.StateStarting,
	protocol.StateFenced,
	protocol.StateCatchingUp,
	protocol.StateStandby,
	protocol.StateAsync,
	protocol.StateSpare,
}

// overallState reduces the replicas' reports to a single node state.
func (r *reporter) overallState(reports []protocol.MapReport) protocol.State {
	if len(reports) == 0 {
		if r.registry.Load() == nil {
			return protocol.StateStarting
		}
		return protocol.StateSpare
	}
	for _, state := range statePrecedence {
		if slices.ContainsFunc(reports, func(m protocol.MapReport) bool { return m.State == state }) {
			return state
		}
	}
	return reports[0].State
}

// defaultMapSize returns the default map's memory usage in bytes, or 0 if this node has no replica of it.
func (r *reporter) defaultMapSize() int64 {
	for _, m := range r.Status().Maps {
		if m.Map == protocol.DefaultMap {
			return m.Bytes
		}
	}
	return 0
}
