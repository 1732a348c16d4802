package coordinator

import (
	"cmp"
	"slices"
	"sync/atomic"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

// published has the cluster's state for those who read it without the coordinator's mutex.
type published struct{ latest atomic.Pointer[latest] }

// latest is the newest state. It is replaced, never modified.
type latest struct {
	cluster   string
	history   []registry.HistoryEvent // shared with the registry
	primaries []wire.PrimaryEvent     // of all maps, the default one first
	views     map[protocol.MapID]*view
	nodes     []wire.NodeInfo
	monitors  []string
	changed   chan struct{} // closed when there is a newer state
	// news is closed when primaries or history are others. It is nil after the coordinator has stopped.
	news chan struct{}
}

// view is the state of one map for its reroute client.
type view struct {
	reroute.View
	changed chan struct{} // closed when there is a newer view
}

func (v *view) equal(o *view) bool {
	return v.Primary == o.Primary && v.Standby == o.Standby && slices.Equal(v.InSync, o.InSync)
}

// View returns what is known of a map, and a channel that is closed at the next change.
func (p *published) View(id protocol.MapID) (reroute.View, <-chan struct{}) {
	now := p.latest.Load()
	if v := now.views[id]; v != nil {
		return v.View, v.changed
	}
	return reroute.View{}, now.changed
}

// Latest returns the primary of every map and the history, oldest event first. Both are shared
// and must not be modified. The channel is closed at the next change, and nil after the
// coordinator has stopped. A slow subscriber may miss intermediate primaries, but no event of
// the history.
func (p *published) Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{}) {
	now := p.latest.Load()
	return now.primaries, now.history, now.news
}

// History returns the cluster's history.
func (p *published) History() wire.History {
	now := p.latest.Load()
	h := wire.History{Cluster: now.cluster, Events: now.history}
	if h.Events == nil {
		h.Events = []registry.HistoryEvent{}
	}
	return h
}

// publish publishes the newest state. c.mu is held.
func (c *Coordinator) publish() {
	c.stale = false
	c.update(c.reg, c.monitor.Nodes(), c.assignment.Load().Monitors)
}

// update publishes the newest state, and wakes those who wait for what has changed. Only one call may run
// at a time.
func (p *published) update(reg registry.Registry, nodes []failover.NodeState, monitors []string) {
	last := p.latest.Load()
	next := &latest{
		cluster: reg.Cluster, history: reg.History, views: make(map[protocol.MapID]*view, len(reg.Maps)), monitors: monitors,
		primaries: slices.Grow([]wire.PrimaryEvent(nil), len(reg.Maps)), changed: make(chan struct{}), news: last.news,
	}
	for _, n := range nodes {
		next.nodes = append(next.nodes, wire.NodeInfo{Name: n.Entry.Name, UUID: n.Entry.UUID, Boot: n.Entry.Boot, Address: n.Entry.Address})
	}
	moved := !slices.Equal(next.nodes, last.nodes) || !slices.Equal(next.monitors, last.monitors)
	for _, id := range last.orderOf(reg) {
		v, had := next.viewOf(reg.Maps[id], nodes), last.views[id]
		if had != nil && !moved && v.equal(had) {
			v = had
		} else {
			v.changed = make(chan struct{})
		}
		next.views[id] = v
		next.primaries = append(next.primaries, v.Primary)
	}
	protocol.SortMaps(next.primaries, func(p wire.PrimaryEvent) string { return p.MapName })
	old := []chan struct{}{last.changed}
	if next.cluster != last.cluster || !slices.Equal(next.primaries, last.primaries) || newestID(next.history) != newestID(last.history) {
		next.news = make(chan struct{})
		old = append(old, last.news)
	}
	for id, had := range last.views {
		if next.views[id] != had {
			old = append(old, had.changed)
		}
	}
	p.latest.Store(next)
	for _, changed := range old {
		close(changed)
	}
}

// publishEnd ends all subscriptions.
func (p *published) publishEnd() {
	last := p.latest.Load()
	next := *last
	next.news = nil
	p.latest.Store(&next)
	close(last.news)
}

func newestID(history []registry.HistoryEvent) uint64 {
	if len(history) == 0 {
		return 0
	}
	return history[len(history)-1].ID
}

// orderOf returns the registry's maps in the order of l, and then the new ones. To sort 1,000 maps is
// fast only if they are almost in order.
func (l *latest) orderOf(reg registry.Registry) []protocol.MapID {
	ids := make([]protocol.MapID, 0, len(reg.Maps))
	for i := range l.primaries {
		id := l.primaries[i].Map
		if _, ok := reg.Maps[id]; ok {
			ids = append(ids, id)
		}
	}
	for id := range reg.Maps {
		if l.views[id] == nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// viewOf returns the state of a map: what its record and the nodes' reports say.
func (l *latest) viewOf(rec protocol.MapConfig, nodes []failover.NodeState) *view {
	v := &view{View: reroute.ViewOf(l.cluster, rec, l.nodes, l.monitors)}
	var standby *failover.NodeState
	for i := range nodes {
		n := &nodes[i]
		g := n.Report.Map(rec.Map)
		at := reroute.Target{Name: n.Entry.Name, Address: n.Entry.Address, Epoch: rec.Epoch}
		switch {
		case n.Entry.UUID == rec.Primary.UUID:
			v.Primary.Serving = serves(rec, n)
			continue
		case n.Down || n.Heard.IsZero():
			continue
		case !rec.IsInSync(n.Entry.UUID) && (!rec.IsMember(n.Entry.UUID) || g.Position.Seq == 0):
			continue // a spare or a new member has no copy, and that of a removed node is old
		case standby == nil || better(rec, n, standby):
			v.Standby, standby = at, n
		}
		if rec.IsInSync(n.Entry.UUID) && !rec.IsLeaving(n.Entry.UUID) {
			v.InSync = append(v.InSync, at)
		}
	}
	return v
}

// serves returns true if the primary of a record, which is on n, serves.
func serves(rec protocol.MapConfig, n *failover.NodeState) bool {
	g := n.Report.Map(rec.Map)
	return n.Entry.Boot == rec.Primary.Boot && g.Serving && g.Epoch == rec.Epoch && !n.Down && n.Closed == ""
}

// better returns true if a is the better standby to read from: in sync first, then by position.
func better(rec protocol.MapConfig, a, b *failover.NodeState) bool {
	rank := func(n *failover.NodeState) int {
		if rec.IsInSync(n.Entry.UUID) {
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), a.Report.Map(rec.Map).Position.Compare(b.Report.Map(rec.Map).Position)) > 0
}
