package registry

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MapName returns the name of a map, or its number if it has none here.
func (g Registry) MapName(id protocol.MapID) string {
	return cmp.Or(g.Maps[id].Name, fmt.Sprint(uint64(id)))
}

// MapNamed returns the map with a name. No two maps have the same.
func (g Registry) MapNamed(name string) (protocol.MapConfig, error) {
	for _, r := range g.Maps {
		if r.Name == name {
			return r, nil
		}
	}
	return protocol.MapConfig{}, protocol.NoMap(name)
}

// NodeLoad is how many maps a node holds, and of how many it is the primary.
type NodeLoad struct{ Copies, Primaries int }

// Load returns the load of every replica that is in a map.
func (g Registry) Load() map[protocol.UUID]NodeLoad {
	out := map[protocol.UUID]NodeLoad{}
	for _, r := range g.Maps {
		for _, u := range r.Members {
			l := out[u]
			l.Copies++
			out[u] = l
		}
		if u := r.Primary.UUID; u != "" {
			l := out[u]
			l.Primaries++
			out[u] = l
		}
	}
	return out
}

// CreateMap adds a map. The registry chooses its members among Nodes: those with the
// fewest copies. The first primary is the member with the fewest primaries.
type CreateMap struct {
	Map  protocol.MapID `json:"map"` // random
	Name string         `json:"name"`
	// Nodes are the nodes that can hold a copy.
	Nodes []protocol.ReplicaBoot `json:"nodes"`
	By    string                 `json:"by,omitempty"` // the operator, for the history
	// Restore is the lowest first epoch of a hidden map for a restore; 0: it is an ordinary map.
	Restore protocol.Epoch `json:"restore,omitempty"`
}

func (c CreateMap) apply(g Registry, at time.Time) (Registry, error) {
	if err := protocol.CheckName("map", c.Name); err != nil {
		return g, err
	}
	_, used := g.Maps[c.Map]
	_, unnamed := g.MapNamed(c.Name)
	switch {
	case g.Cluster == "":
		return g, problem.Errorf(problem.WrongCluster, "the registry has not been founded yet")
	case c.Map == protocol.DefaultMap && g.Held != nil:
		g.Held = nil
		return g.note(HistoryEvent{Kind: "map-created", Detail: "the map " + c.Name + " begins empty" + byOperator(c.By)}, at), nil
	case unnamed == nil:
		return g, problem.Errorf(problem.StaleVersion, "there is a map %s already", c.Name)
	case used || slices.Contains(g.Dropped, c.Map) || c.Map == protocol.DefaultMap || c.Map == protocol.NoMapID:
		return g, problem.Errorf(problem.StaleVersion, "the id %d of the new map is in use: try again", c.Map)
	case len(g.Maps) >= protocol.MaxMaps:
		return g, problem.Errorf(problem.StaleVersion, "there are %d maps, and no more are possible: drop one first", len(g.Maps))
	}
	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(b protocol.ReplicaBoot) bool {
		n, ok := g.NodeOf(b.UUID)
		return !ok || n.Boot != b.Boot || n.Maintenance || n.Removed || n.Follower
	})
	if len(nodes) == 0 {
		return g, problem.Errorf(problem.TooFewCopies, "no node can hold map %s now: start one, and try again", c.Name)
	}
	r := g.place(nodes)
	r.Name, r.Hidden = c.Name, c.Restore > 0
	r.Epoch = max(g.DroppedEpoch+1, c.Restore)
	if g.DroppedEpoch > 0 {
		// A client may know revisions of a dropped map with this name. With an override
		// epoch, the new map begins above all of them.
		r.OverrideEpoch = r.Epoch
	}
	g = g.withMap(c.Map, r)
	return g.note(HistoryEvent{
		Kind: "map-created", Map: c.Map, Epoch: r.Epoch, Version: g.Maps[c.Map].Version, Node: g.NameOf(r.Primary.UUID),
		Detail: "map " + c.Name + " was created" + byOperator(c.By),
	}, at), nil
}

// place returns the configuration of a new map on some of the nodes. The primary is the
// one with the fewest primaries. Its standbys have the fewest copies, and differ from those
// of its other maps: so if it fails, its maps are spread over the others.
func (g Registry) place(nodes []protocol.ReplicaBoot) protocol.MapConfig {
	load, paired := g.Load(), map[protocol.UUID]int{}
	best := func(rank func(u protocol.UUID) [3]int) protocol.ReplicaBoot {
		slices.SortFunc(nodes, func(a, b protocol.ReplicaBoot) int {
			x, y := rank(a.UUID), rank(b.UUID)
			return cmp.Or(slices.Compare(x[:], y[:]), cmp.Compare(g.NameOf(a.UUID), g.NameOf(b.UUID)))
		})
		first := nodes[0]
		nodes = nodes[1:]
		return first
	}
	primary := best(func(u protocol.UUID) [3]int { return [3]int{g.neverPrimary(u), load[u].Primaries, load[u].Copies} })
	for _, r := range g.Maps {
		for _, u := range r.Members {
			if r.Primary.UUID == primary.UUID {
				paired[u]++
			}
		}
	}
	node, _ := g.NodeOf(primary.UUID)
	r := protocol.MapConfig{Primary: primary, Members: []protocol.UUID{primary.UUID}, InSync: []protocol.UUID{primary.UUID}, Addresses: map[protocol.UUID]string{primary.UUID: node.Address}}
	for len(nodes) > 0 && len(r.Members) < g.Settings.WantCopies {
		r.Members = append(r.Members, best(func(u protocol.UUID) [3]int { return [3]int{g.neverPrimary(u), load[u].Copies, paired[u]} }).UUID)
	}
	return r
}

// neverPrimary is 1 for a node with priority 0, which is primary only if there is no
// other.
func (g Registry) neverPrimary(u protocol.UUID) int {
	if n, _ := g.NodeOf(u); n.Priority == 0 {
		return 1
	}
	return 0
}

// DropMap deletes a map and all its data.
type DropMap struct {
	Map  protocol.MapID `json:"map"`
	Name string         `json:"name"`
	By   string         `json:"by,omitempty"`
}

func (c DropMap) apply(g Registry, at time.Time) (Registry, error) {
	r, ok := g.Maps[c.Map]
	switch {
	case !ok:
		return g, problem.Errorf(problem.NotFound, "map %s was dropped already", c.Name)
	case c.Map == protocol.DefaultMap:
		return g, problem.Errorf(problem.Forbidden, "the map %s cannot be dropped: delete its keys instead", c.Name)
	}
	delete(g.Maps, c.Map)
	g.Committed = maps.Clone(g.Committed)
	delete(g.Committed, c.Map)
	g.DroppedEpoch = max(g.DroppedEpoch, r.Epoch)
	g.Dropped = append(slices.Clip(g.Dropped), c.Map)
	if len(g.Dropped) > protocol.MaxDropped {
		g.Dropped = slices.Clone(g.Dropped[1:])
	}
	return g.note(HistoryEvent{Kind: "map-dropped", Map: c.Map, MapName: c.Name, Epoch: r.Epoch, Detail: "map " + c.Name + " was dropped" + byOperator(c.By)}, at), nil
}
