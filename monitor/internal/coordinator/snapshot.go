package coordinator

import (
	"cmp"
	"slices"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// snapshot is the immutable cluster state published to readers that must not block on the coordinator's mutex: client
// requests, event streams and hooks.
//
// Each value comes with a channel that is closed when the value becomes stale. A reader therefore cannot miss a change
// between reading and waiting, and the coordinator does not need to track readers. There are three kinds of channel, so
// that a change to one map does not wake the requests waiting on all the others. [Coordinator.publish] carries a
// channel over to the next snapshot if its value is unchanged, and closes the rest after storing the new snapshot.
type snapshot struct {
	cluster   string
	history   []registry.HistoryEvent // shared with the registry
	primaries []wire.PrimaryEvent     // one per map, default map first
	routes    map[protocol.MapID]*currentRoute
	nodes     []wire.NodeInfo
	monitors  []string
	// changed is closed when the snapshot is replaced. Requests for a map that has no route yet wait on it.
	changed chan struct{}
	// eventsChanged is closed when cluster, primaries or history change. It is nil once the coordinator has stopped.
	eventsChanged chan struct{}
}

// currentRoute tells a map's routing client where to send requests.
type currentRoute struct {
	routing.Route
	changed chan struct{} // closed when the route is replaced or the map is deleted
}

func (r *currentRoute) equal(o *currentRoute) bool {
	return r.Primary == o.Primary && r.Standby == o.Standby && slices.Equal(r.InSync, o.InSync)
}

// Route returns the route for a map, and a channel that is closed when the route changes. An unknown map has an empty
// route. Route does not block.
func (c *Coordinator) Route(id protocol.MapID) (routing.Route, <-chan struct{}) {
	current := c.published.Load()
	if route := current.routes[id]; route != nil {
		return route.Route, route.changed
	}
	return routing.Route{}, current.changed
}

// Latest returns the primary of every map and the history, oldest event first. Both slices are shared and must not be
// modified. The channel is closed on the next change, and is nil once the coordinator has stopped. A slow subscriber
// may miss intermediate primaries, but never an event that is still in the history. Latest does not block.
func (c *Coordinator) Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{}) {
	current := c.published.Load()
	return current.primaries, current.history, current.eventsChanged
}

// History returns the cluster's history.
func (c *Coordinator) History() registry.History {
	current := c.published.Load()
	h := registry.History{Cluster: current.cluster, Events: current.history}
	if h.Events == nil {
		h.Events = []registry.HistoryEvent{}
	}
	return h
}

// publish replaces the snapshot and wakes the readers affected by the change. c.mu must be held.
func (c *Coordinator) publish() {
	c.needsPublish = false
	nodes := c.rules.Nodes()
	last := c.published.Load()

	next := &snapshot{
		cluster:       c.reg.Cluster,
		history:       c.reg.History,
		primaries:     slices.Grow([]wire.PrimaryEvent(nil), len(c.reg.Maps)),
		routes:        make(map[protocol.MapID]*currentRoute, len(c.reg.Maps)),
		monitors:      c.assignment.Load().Monitors,
		changed:       make(chan struct{}),
		eventsChanged: last.eventsChanged,
	}
	for _, n := range nodes {
		next.nodes = append(next.nodes, wire.NodeInfo{
			Name: n.Entry.Name, UUID: n.Entry.UUID, Incarnation: n.Entry.Incarnation, Address: n.Entry.Address,
		})
	}

	// Every route embeds the node and monitor lists, so a change to either invalidates all routes.
	topologyChanged := !slices.Equal(next.nodes, last.nodes) || !slices.Equal(next.monitors, last.monitors)
	for _, id := range last.mapOrder(c.reg) {
		route, before := next.buildRoute(c.reg.Maps[id], nodes), last.routes[id]
		if before != nil && !topologyChanged && route.equal(before) {
			route = before
		} else {
			route.changed = make(chan struct{})
		}
		next.routes[id] = route
		next.primaries = append(next.primaries, route.Primary)
	}
	protocol.SortMaps(next.primaries, func(p wire.PrimaryEvent) string { return p.MapName })

	superseded := []chan struct{}{last.changed}
	if next.cluster != last.cluster ||
		!slices.Equal(next.primaries, last.primaries) ||
		registry.LatestEventID(next.history) != registry.LatestEventID(last.history) {
		next.eventsChanged = make(chan struct{})
		superseded = append(superseded, last.eventsChanged)
	}
	for id, before := range last.routes {
		if next.routes[id] != before {
			superseded = append(superseded, before.changed)
		}
	}

	c.published.Store(next)
	for _, changed := range superseded {
		close(changed)
	}
}

// publishFinal wakes the callers of Latest one last time. c.mu must be held.
func (c *Coordinator) publishFinal() {
	last := c.published.Load()
	next := *last
	next.eventsChanged = nil
	c.published.Store(&next)
	close(last.eventsChanged)
}

// mapOrder returns the registry's map IDs: those in s in their existing order, followed by new maps. Sorting 1,000 maps
// for every snapshot is fast enough only if the input is nearly sorted.
func (s *snapshot) mapOrder(reg registry.Registry) []protocol.MapID {
	ids := make([]protocol.MapID, 0, len(reg.Maps))
	for i := range s.primaries {
		id := s.primaries[i].Map
		if _, ok := reg.Maps[id]; ok {
			ids = append(ids, id)
		}
	}
	for id := range reg.Maps {
		if s.routes[id] == nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// buildRoute combines a map's configuration with the node reports to determine whether the primary is serving, which
// in-sync standbys are up, and which standby is best for reads.
func (s *snapshot) buildRoute(cfg protocol.MapConfig, nodes []failover.NodeState) *currentRoute {
	cfg = withReportedPrimary(cfg, nodes)
	route := &currentRoute{Route: routing.NewRoute(s.cluster, cfg, s.nodes, s.monitors)}
	var standby *failover.NodeState
	for i := range nodes {
		n := &nodes[i]
		report := n.Report.Map(cfg.Map)
		target := routing.Target{Name: n.Entry.Name, Address: n.Entry.Address, Epoch: cfg.Epoch}
		switch {
		case n.Entry.UUID == cfg.Primary.UUID:
			route.Primary.Serving = isServing(cfg, n)
			continue
		case n.Down || n.LastContact.IsZero():
			continue
		case !cfg.IsInSync(n.Entry.UUID) && (!cfg.IsMember(n.Entry.UUID) || report.Position.Seq == 0):
			continue // Spares and new members have no replica, and a removed node's replica is stale.
		case standby == nil || isBetterStandby(cfg, n, standby):
			route.Standby, standby = target, n
		}
		if cfg.IsInSync(n.Entry.UUID) && !cfg.IsLeaving(n.Entry.UUID) {
			route.InSync = append(route.InSync, target)
		}
	}
	return route
}

// withReportedPrimary returns cfg with the primary replaced by a node that serves in a later epoch, if there is one. The
// result is valid only for routing.
//
// A monitor whose disk hangs, or that is partitioned from its peers, misses the failover in its registry. It still receives
// heartbeats, so it need not keep sending its clients to the deposed primary.
func withReportedPrimary(cfg protocol.MapConfig, nodes []failover.NodeState) protocol.MapConfig {
	for i := range nodes {
		n := &nodes[i]
		report := n.Report.Map(cfg.Map)
		if n.Down || !report.Serving || report.Epoch <= cfg.Epoch || report.Name != cfg.Name {
			continue
		}

		cfg.Primary.UUID, cfg.Primary.Incarnation = n.Entry.UUID, n.Entry.Incarnation
		cfg.Epoch, cfg.Version = report.Epoch, report.Version
		cfg.InSync = []protocol.UUID{n.Entry.UUID} // The others are unknown.
	}
	return cfg
}

// isServing reports whether the primary of cfg, which runs on n, is known to be serving.
func isServing(cfg protocol.MapConfig, n *failover.NodeState) bool {
	report := n.Report.Map(cfg.Map)
	return n.Entry.Incarnation == cfg.Primary.Incarnation && report.Serving && report.Epoch == cfg.Epoch &&
		!n.Down && n.UnreachableReason == ""
}

// isBetterStandby reports whether a is preferable to b for reads. In-sync standbys rank first, and ties go to the
// longer journal.
func isBetterStandby(cfg protocol.MapConfig, a, b *failover.NodeState) bool {
	rank := func(n *failover.NodeState) int {
		if cfg.IsInSync(n.Entry.UUID) {
			return 1
		}
		return 0
	}
	byPosition := a.Report.Map(cfg.Map).Position.Compare(b.Report.Map(cfg.Map).Position)
	return cmp.Or(cmp.Compare(rank(a), rank(b)), byPosition) > 0
}
