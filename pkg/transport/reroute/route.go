package reroute

import (
	"errors"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Route is what a process knows about a map: its primary, its standbys, and the processes that can forward requests.
// Monitors, nodes and the Go library each make it from their own sources. It may be out of date. It is replaced, never
// modified. It is not the primary's view of the in-sync set, of which pkg/protocol speaks.
type Route struct {
	// Primary has an empty name if the map has no primary.
	Primary wire.PrimaryEvent
	// InSync are the standbys that can answer linearizable reads: they are up, in sync, and not about to leave.
	InSync []Target
	// Standby is the best standby to read from, one in sync if there is any. Its name is empty if there is none.
	Standby Target
	// Nodes are all nodes of the cluster, and Monitors the addresses of the monitors. The views of all maps share these
	// slices.
	Nodes    []wire.NodeInfo
	Monitors []string
	// AsyncStandbys are the nodes that copy all maps without being members. They may be behind a slow link.
	AsyncStandbys []protocol.UUID
	// Refused is the reason why this process cannot learn of a primary, for example that the monitors refuse it. While
	// it is not empty, requests fail with this reason instead of waiting for a primary.
	Refused string
}

// Target is a replica in one epoch. The same node in a later epoch is another target.
type Target struct {
	Name    string // of the node; empty in the absence of a replica
	Address string // host:port
	Epoch   protocol.Epoch
}

// RouteOf returns a view with the primary and the followers of a map's configuration, and without standbys. The view
// refers to the slices, so they must not be modified afterwards.
func RouteOf(cluster string, config protocol.MapConfig, nodes []wire.NodeInfo, monitors []string) Route {
	v := Route{
		Primary: wire.PrimaryEvent{
			Cluster: cluster, Map: config.Map, MapName: config.Name, Epoch: config.Epoch, Version: config.Version,
		},
		Nodes:         nodes,
		Monitors:      monitors,
		AsyncStandbys: config.AsyncStandbys,
	}
	if i := slices.IndexFunc(nodes, func(n wire.NodeInfo) bool { return n.UUID == config.Primary.UUID }); i >= 0 {
		v.Primary.Name, v.Primary.Address = nodes[i].Name, nodes[i].Address
	}
	return v
}

// rejection returns the error of a request that must not wait, because Refused is set.
func (v *Route) rejection() error {
	if v.Primary.Dropped {
		return problem.Errorf(problem.NoSuchMap, "%s", v.Refused)
	}
	return errors.New(v.Refused)
}

// target returns the primary.
func (v *Route) target() Target {
	return Target{Name: v.Primary.Name, Address: v.Primary.Address, Epoch: v.Primary.Epoch}
}

// Address returns the address of the node with a name, or false if there is no such node.
func (v *Route) Address(node string) (address string, ok bool) {
	i := slices.IndexFunc(v.Nodes, func(n wire.NodeInfo) bool { return n.Name == node })
	if i < 0 {
		return "", false
	}
	return v.Nodes[i].Address, true
}

// Processes returns the addresses of the processes that can forward requests to the primary, monitors first. It leaves
// out a follower unless that is the primary, because requests would cross the follower's link twice.
func (v *Route) Processes() []string {
	all := slices.Clone(v.Monitors)
	for _, n := range v.Nodes {
		if n.Name == v.Primary.Name || !slices.Contains(v.AsyncStandbys, n.UUID) {
			all = append(all, n.Address)
		}
	}
	return all
}
