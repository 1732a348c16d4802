package server

import (
	"cmp"
	"slices"
	"sort"
	"strconv"
	"sync/atomic"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/wire"
)

// known is the registry's state as this node knows it. Its methods may be called concurrently.
type known struct {
	atomic.Pointer[wire.Assignment] // nil: none has come yet
	self                            wire.NodeInfo
}

// record returns the record of a map that the registry sent last.
func (k *known) record(id protocol.MapID) protocol.MapConfig {
	if a := k.Load(); a != nil {
		return recordOf(a, id)
	}
	return protocol.MapConfig{}
}

// recordOf returns a map's record in an assignment. Every request looks its map up, and after each
// change of the registry every waiting client does. Monitors send the maps in the order of their
// ids; in another order the search may miss the map, so that all must be compared.
func recordOf(a *wire.Assignment, id protocol.MapID) protocol.MapConfig {
	i := sort.Search(len(a.Maps), func(i int) bool { return a.Maps[i].Map >= id })
	if i == len(a.Maps) || a.Maps[i].Map != id {
		i = slices.IndexFunc(a.Maps, func(rec protocol.MapConfig) bool { return rec.Map == id })
	}
	if i < 0 {
		return protocol.MapConfig{}
	}
	return a.Maps[i]
}

// nodes returns all registered nodes.
func (k *known) nodes() []wire.NodeInfo {
	if a := k.Load(); a != nil {
		return a.Nodes
	}
	return nil
}

// withSelf returns all nodes with this one, which the registry may not know yet, or at another address.
func (k *known) withSelf() []wire.NodeInfo {
	nodes, isSelf := k.nodes(), func(i wire.NodeInfo) bool { return i.UUID == k.self.UUID }
	if i := slices.IndexFunc(nodes, isSelf); i >= 0 && nodes[i].Address == k.self.Address {
		return nodes
	}
	return append([]wire.NodeInfo{k.self}, slices.DeleteFunc(slices.Clone(nodes), isSelf)...)
}

func (k *known) node(u protocol.UUID) (wire.NodeInfo, bool) {
	for _, i := range k.nodes() {
		if i.UUID == u {
			return i, true
		}
	}
	return wire.NodeInfo{}, false
}

func (k *known) addressOf(u protocol.UUID) (string, bool) {
	i, ok := k.node(u)
	return i.Address, ok
}

func (k *known) nameOf(u protocol.UUID) string {
	if u == k.self.UUID {
		return k.self.Name
	}
	i, _ := k.node(u)
	return cmp.Or(i.Name, string(u))
}

// mapName returns the name of a map, or its number if it has none here.
func (k *known) mapName(id protocol.MapID) string {
	return cmp.Or(k.record(id).Name, strconv.FormatUint(uint64(id), 10))
}

// mapNamed returns the id of a map.
func (k *known) mapNamed(name string) (protocol.MapID, error) {
	a := k.Load()
	if a == nil {
		return 0, k.unsure()
	}
	for _, rec := range a.Maps {
		if rec.Name == name {
			return rec.Map, rec.CheckVisible()
		}
	}
	return 0, protocol.NoMap(name)
}

// missing returns why this node cannot serve requests for a map, or nil if it knows the map.
// The default map is always there.
func (k *known) missing(id protocol.MapID) error {
	if a := k.Load(); a != nil && slices.Contains(a.Dropped, id) {
		return problem.Errorf(problem.NotFound, "the map was dropped")
	}
	if id != protocol.DefaultMap && k.record(id).Name == "" {
		return k.unsure()
	}
	return nil
}

// unsure is the answer of a node that does not know a map yet. The map may exist.
func (k *known) unsure() error {
	return problem.RetryLater(problem.NoPrimary, "%s does not know this map yet: ask again in a moment", k.self.Name)
}

// view returns what this node knows of a map, and a channel that is closed when it may know more.
func (n *node) view(id protocol.MapID) (reroute.View, <-chan struct{}) {
	changed, rec := n.news.Next(), n.known.record(id) // in this order, so that no change is missed
	if h := n.maps.Get(id); h != nil && h.Replica != nil {
		if own := h.Replica.Record(); own.Version > rec.Version { // the primary's stream may have brought a newer one
			rec = own
		}
	}
	monitors, _ := n.monitors.all()
	v := reroute.ViewOf(n.dir.Cluster(), rec, n.known.withSelf(), monitors)
	for _, u := range slices.Concat(rec.InSync, rec.Members) {
		i := slices.IndexFunc(v.Nodes, func(i wire.NodeInfo) bool { return i.UUID == u })
		if i < 0 || u == rec.Primary.UUID {
			continue
		}
		if v.Standby.Name == "" || u == n.dir.UUID() && rec.IsInSync(u) { // nothing is nearer than this node
			v.Standby = reroute.Target{Name: v.Nodes[i].Name, Address: v.Nodes[i].Address, Epoch: rec.Epoch}
		}
	}
	if why := n.refusal.Load(); why != nil && why.Code == problem.Forbidden {
		v.Refused = why.Detail // it was removed, and gets no newer configuration
	}
	return v, changed
}
