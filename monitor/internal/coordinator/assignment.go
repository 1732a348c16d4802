package coordinator

import (
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// assigned returns the registry's state for the nodes. It returns an empty assignment while
// this monitor may be out of date: a state replayed from the log must not reach the nodes.
func (c *Coordinator) assigned() *wire.Assignment {
	a := c.assignment.Load()
	switch {
	case c.opts.Registry.Leader() && a.Leads:
		return a
	case c.opts.Registry.Informed() && a.Cluster != "":
		return c.relayed.Load()
	}
	return c.none
}

// Hears returns the age of each node's last heartbeat to this monitor, in milliseconds.
func (c *Coordinator) Hears() map[string]int64 {
	heard := map[string]int64{}
	// a stopping monitor returns an empty map
	_ = c.do(func(now time.Time) {
		for _, n := range c.monitor.Nodes() {
			if !n.Down && !n.LastHeartbeat.IsZero() {
				heard[n.Entry.Name] = now.Sub(n.LastHeartbeat).Milliseconds()
			}
		}
	})
	return heard
}

func assignmentOf(reg registry.Registry) *wire.Assignment {
	a := &wire.Assignment{V: wire.Format, Cluster: reg.Cluster, Former: reg.Former, Event: reg.NextID, Settings: reg.Settings, Users: reg.Users, Stamps: reg.Stamps, Level: reg.Level, Dropped: reg.Dropped, Maps: []protocol.MapConfig{}, Nodes: []wire.NodeInfo{}}
	for _, id := range slices.Sorted(maps.Keys(reg.Maps)) {
		a.Maps = append(a.Maps, reg.Maps[id])
	}
	for _, n := range reg.Nodes {
		a.Nodes = append(a.Nodes, wire.NodeInfo{Name: n.Name, UUID: n.UUID, Boot: n.Boot, Address: n.Address})
	}
	return a
}
