package coordinator

import (
	"cmp"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

// snapshot is the state of the cluster for readers that must not wait for the coordinator's mutex: client requests,
// event streams and hooks. It is replaced, never modified.
//
// A reader gets a value together with a channel, which is closed when the value is out of date. So it cannot miss a
// change between reading and waiting, and the coordinator needs no list of readers. There are three kinds of
// channels, so that a change of one map does not wake the waiting requests of all others. [Coordinator.publish]
// carries a channel over to the next snapshot if its value is unchanged, and closes the others after it has stored
// that snapshot.
type snapshot struct {
	cluster   string
	history   []registry.HistoryEvent // shared with the registry
	primaries []wire.PrimaryEvent     // one for each map, the default map first
	routes    map[protocol.MapID]*currentRoute
	nodes     []wire.NodeInfo
	monitors  []string
	// changed is closed when there is a newer snapshot. Requests for a map that has no view yet wait on it.
	changed chan struct{}
	// eventsChanged is closed when cluster, primaries or history change. It is nil after the coordinator has stopped.
	eventsChanged chan struct{}
}

// currentRoute tells the reroute client of one map where to send requests.
type currentRoute struct {
	reroute.Route
	changed chan struct{} // closed when the map has a newer view, or was dropped
}

func (v *currentRoute) equal(o *currentRoute) bool {
	return v.Primary == o.Primary && v.Standby == o.Standby && slices.Equal(v.InSync, o.InSync)
}

// Route returns where the requests for a map can go, and a channel that is closed when that changes. The view of an
// unknown map is empty. View does not block.
func (c *Coordinator) Route(id protocol.MapID) (reroute.Route, <-chan struct{}) {
	current := c.published.Load()
	if v := current.routes[id]; v != nil {
		return v.Route, v.changed
	}
	return reroute.Route{}, current.changed
}

// Latest returns the primary of every map, and the history with its oldest event first. Both are shared and must
// not be modified. The channel is closed at the next change, and is nil after the coordinator has stopped. A slow
// subscriber may miss intermediate primaries, but no event that the history still has. Latest does not block.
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

// publish replaces the snapshot, and wakes the readers whose part of it has changed. The caller holds c.mu.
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
	// Every view has the lists of nodes and monitors, so a change of these renews all views.
	moved := !slices.Equal(next.nodes, last.nodes) || !slices.Equal(next.monitors, last.monitors)
	for _, id := range last.mapOrder(c.reg) {
		v, before := next.routeOf(c.reg.Maps[id], nodes), last.routes[id]
		if before != nil && !moved && v.equal(before) {
			v = before
		} else {
			v.changed = make(chan struct{})
		}
		next.routes[id] = v
		next.primaries = append(next.primaries, v.Primary)
	}
	protocol.SortMaps(next.primaries, func(p wire.PrimaryEvent) string { return p.MapName })

	superseded := []chan struct{}{last.changed}
	if next.cluster != last.cluster ||
		!slices.Equal(next.primaries, last.primaries) ||
		latestID(next.history) != latestID(last.history) {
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

// publishEnd wakes the callers of Latest for the last time. The caller holds c.mu.
func (c *Coordinator) publishEnd() {
	last := c.published.Load()
	next := *last
	next.eventsChanged = nil
	c.published.Store(&next)
	close(last.eventsChanged)
}

func latestID(history []registry.HistoryEvent) uint64 {
	if len(history) == 0 {
		return 0
	}
	return history[len(history)-1].ID
}

// mapOrder returns the ids of the registry's maps: first those that s has, in its order, and then the new ones.
// Sorting 1,000 maps for each snapshot is fast enough only if they are almost in order already.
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

// routeOf combines a map's configuration with the nodes' reports: whether the primary serves, which standbys in sync
// are up, and which standby is the best to read from.
func (s *snapshot) routeOf(cfg protocol.MapConfig, nodes []failover.NodeState) *currentRoute {
	v := &currentRoute{Route: reroute.RouteOf(s.cluster, cfg, s.nodes, s.monitors)}
	var standby *failover.NodeState
	for i := range nodes {
		n := &nodes[i]
		report := n.Report.Map(cfg.Map)
		at := reroute.Target{Name: n.Entry.Name, Address: n.Entry.Address, Epoch: cfg.Epoch}
		switch {
		case n.Entry.UUID == cfg.Primary.UUID:
			v.Primary.Serving = serves(cfg, n)
			continue
		case n.Down || n.Heard.IsZero():
			continue
		case !cfg.IsInSync(n.Entry.UUID) && (!cfg.IsMember(n.Entry.UUID) || report.Position.Seq == 0):
			continue // A spare or a new member has no copy, and the copy of a removed node is old.
		case standby == nil || isBetterStandby(cfg, n, standby):
			v.Standby, standby = at, n
		}
		if cfg.IsInSync(n.Entry.UUID) && !cfg.IsLeaving(n.Entry.UUID) {
			v.InSync = append(v.InSync, at)
		}
	}
	return v
}

// serves reports whether the primary of cfg serves, as far as the monitor knows. n is the primary's node.
func serves(cfg protocol.MapConfig, n *failover.NodeState) bool {
	report := n.Report.Map(cfg.Map)
	return n.Entry.Incarnation == cfg.Primary.Incarnation && report.Serving && report.Epoch == cfg.Epoch && !n.Down && n.Closed == ""
}

// isBetterStandby reports whether a is a better standby to read from than b. One in sync is better, and then the
// one with the longer journal.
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
