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

// MapName returns a map's name for display, or its ID if the map is unknown.
func (r Registry) MapName(id protocol.MapID) string {
	return cmp.Or(r.Maps[id].Name, fmt.Sprint(uint64(id)))
}

// MapByName returns the configuration of the named map, even if it is hidden. Map names are unique. If there is no such
// map, it returns [protocol.NoSuchMapError].
func (r Registry) MapByName(name string) (protocol.MapConfig, error) {
	for _, config := range r.Maps {
		if config.Name == name {
			return config, nil
		}
	}
	return protocol.MapConfig{}, protocol.NoSuchMapError(name)
}

// NodeLoad counts a node's map memberships and primary roles.
type NodeLoad struct{ Replicas, Primaries int }

// Load returns the load of every data directory that is a member or primary of any map.
func (r Registry) Load() map[protocol.UUID]NodeLoad {
	loads := map[protocol.UUID]NodeLoad{}
	for _, config := range r.Maps {
		for _, u := range config.Members {
			load := loads[u]
			load.Replicas++
			loads[u] = load
		}
		if u := config.Primary.UUID; u != "" {
			load := loads[u]
			load.Primaries++
			loads[u] = load
		}
	}
	return loads
}

// CreateMap creates a map and selects its members and first primary from Nodes. See "Placement" in PROTOCOL.md. For the
// default map, which always exists, the command only clears a [BootstrapHold].
type CreateMap struct {
	Map  protocol.MapID `json:"map"` // chosen at random by the proposer
	Name string         `json:"name"`
	// Nodes lists the placement candidates.
	Nodes []protocol.ReplicaIncarnation `json:"nodes"`
	By    string                        `json:"by,omitempty"` // operator, recorded in the history
	// RestoreEpoch is 0 for an ordinary map. Otherwise the map is created hidden, as the target of a restore, and its first
	// epoch is at least RestoreEpoch.
	RestoreEpoch protocol.Epoch `json:"restore_epoch,omitempty"`
	Limit        int64          `json:"limit,omitzero"` // see [protocol.MapConfig.Limit]
}

func (c CreateMap) apply(reg Registry, at time.Time) (Registry, error) {
	if err := protocol.CheckName("map", c.Name); err != nil {
		return reg, err
	}

	_, idTaken := reg.Maps[c.Map]
	_, err := reg.MapByName(c.Name)
	nameTaken := err == nil
	switch {
	case reg.Cluster == "":
		return reg, problem.Errorf(problem.WrongCluster, "the registry is not initialized yet")
	case c.Map == protocol.DefaultMap && reg.BootstrapHold != nil:
		reg.BootstrapHold = nil
		return reg.withEvent(HistoryEvent{Kind: KindMapCreated, By: c.By}, at), nil
	case nameTaken:
		return reg, problem.Errorf(problem.StaleVersion, "map %s already exists", c.Name)
	case idTaken || slices.Contains(reg.Dropped, c.Map) || c.Map == protocol.DefaultMap || c.Map == protocol.NoMapID:
		return reg, problem.Errorf(problem.StaleVersion, "map ID %d is already in use: retry", c.Map)
	case len(reg.Maps) >= protocol.MaxMaps:
		return reg, problem.Errorf(problem.StaleVersion, "the limit of %d maps is reached: delete one first",
			len(reg.Maps))
	}

	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(inc protocol.ReplicaIncarnation) bool {
		n, ok := reg.NodeByUUID(inc.UUID)
		return !ok || n.Incarnation != inc.Incarnation || n.Maintenance || n.Removed || n.Async
	})
	if len(nodes) == 0 {
		return reg, problem.Errorf(problem.TooFewReplicas, "no node is available for map %s: start one and retry", c.Name)
	}

	config := reg.placeReplicas(nodes)
	config.Name = c.Name
	config.Limit = c.Limit
	config.Hidden = c.RestoreEpoch > 0
	config.Epoch = max(reg.DroppedEpoch+1, c.RestoreEpoch)
	if reg.DroppedEpoch > 0 {
		// Clients may still hold revisions from a deleted map with the same name. Marking the epoch as forced makes the
		// new map start above all of them.
		config.ForcedEpoch = config.Epoch
	}

	reg = reg.withMap(c.Map, config)
	return reg.withEvent(HistoryEvent{
		Kind: KindMapCreated, Map: c.Map, Epoch: config.Epoch, Version: reg.Maps[c.Map].Version,
		Node: reg.NodeName(config.Primary.UUID), By: c.By,
	}, at), nil
}

// placeReplicas returns the configuration for a new map placed on a subset of nodes, which it reorders. The node with
// the fewest primary roles becomes the primary, and those with the fewest replicas become standbys. Ties go to the
// standby that shares the fewest maps with the primary, so that the primary's maps fail over to different nodes.
func (r Registry) placeReplicas(nodes []protocol.ReplicaIncarnation) protocol.MapConfig {
	// popBest removes and returns the lowest-ranked node, breaking ties by name.
	popBest := func(rank func(u protocol.UUID) [3]int) protocol.ReplicaIncarnation {
		slices.SortFunc(nodes, func(a, inc protocol.ReplicaIncarnation) int {
			x, y := rank(a.UUID), rank(inc.UUID)
			return cmp.Or(slices.Compare(x[:], y[:]), cmp.Compare(r.NodeName(a.UUID), r.NodeName(inc.UUID)))
		})
		best := nodes[0]
		nodes = nodes[1:]
		return best
	}
	load := r.Load()
	primary := popBest(func(u protocol.UUID) [3]int {
		return [3]int{r.priorityRank(u), load[u].Primaries, load[u].Replicas}
	})
	sharedMaps := map[protocol.UUID]int{}
	for _, config := range r.Maps {
		for _, u := range config.Members {
			if config.Primary.UUID == primary.UUID {
				sharedMaps[u]++
			}
		}
	}
	node, _ := r.NodeByUUID(primary.UUID)
	config := protocol.MapConfig{
		Primary:   primary,
		Members:   []protocol.UUID{primary.UUID},
		InSync:    []protocol.UUID{primary.UUID},
		Addresses: map[protocol.UUID]string{primary.UUID: node.Address},
	}
	for len(nodes) > 0 && len(config.Members) < r.Settings.ReplicationFactor {
		standby := popBest(func(u protocol.UUID) [3]int {
			return [3]int{r.priorityRank(u), load[u].Replicas, sharedMaps[u]}
		})
		config.Members = append(config.Members, standby.UUID)
	}
	return config
}

// priorityRank returns 1 for a node with priority 0 and 0 otherwise, so that such nodes are chosen last.
func (r Registry) priorityRank(u protocol.UUID) int {
	if n, _ := r.NodeByUUID(u); n.Priority == 0 {
		return 1
	}
	return 0
}

// SetLimit changes a map's [protocol.MapConfig.Limit].
type SetLimit struct {
	Map   protocol.MapID `json:"map"`
	Limit int64          `json:"limit"`
	By    string         `json:"by,omitempty"`
}

func (s SetLimit) apply(reg Registry, at time.Time) (Registry, error) {
	config, ok := reg.Maps[s.Map]
	if !ok {
		return reg, protocol.MapDroppedError()
	}
	if config.Limit == s.Limit {
		return reg, nil
	}

	config = config.Clone()
	config.Limit = s.Limit
	event := HistoryEvent{Kind: KindLimitChanged, Map: s.Map, By: s.By}
	if s.Limit > 0 {
		event.Values = []string{protocol.FormatFlagSize(s.Limit)}
	}
	return reg.withMap(s.Map, config).withEvent(event, at), nil
}

// DropMap deletes a map's configuration and adds the map to [Registry.Dropped], which causes the nodes to delete its
// data.
type DropMap struct {
	Map  protocol.MapID `json:"map"`
	Name string         `json:"name"`
	By   string         `json:"by,omitempty"`
}

func (d DropMap) apply(reg Registry, at time.Time) (Registry, error) {
	config, ok := reg.Maps[d.Map]
	switch {
	case !ok:
		return reg, problem.Errorf(problem.NoSuchMap, "map %s was already deleted", d.Name)
	case d.Map == protocol.DefaultMap:
		return reg, problem.Errorf(problem.Forbidden, "map %s cannot be deleted: delete its keys instead", d.Name)
	}
	reg.Users.List = renameGrants(reg.Users.List, config) // A restore finds the grants by the map's last name.
	delete(reg.Maps, d.Map)
	reg.Committed = maps.Clone(reg.Committed)
	delete(reg.Committed, d.Map)
	reg.DroppedEpoch = max(reg.DroppedEpoch, config.Epoch)
	reg.Dropped = append(slices.Clip(reg.Dropped), d.Map)
	if len(reg.Dropped) > protocol.MaxDropped {
		reg.Dropped = slices.Clone(reg.Dropped[1:])
	}
	return reg.withEvent(HistoryEvent{
		Kind: KindMapDeleted, Map: d.Map, MapName: d.Name, Epoch: config.Epoch, By: d.By,
	}, at), nil
}
