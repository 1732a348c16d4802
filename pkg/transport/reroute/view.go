package reroute

import (
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// View is what a process knows of a map: the primary, the standbys, and the processes that pass requests on.
// Monitors, nodes and the client library each make it from what they have. It is replaced, never modified.
type View struct {
	Primary wire.PrimaryEvent // without a name: there is none
	// InSync are the standbys that are up, in sync and mean to stay so: each can answer linearizable reads.
	InSync []Target
	// Standby is the best standby to read from, one in sync if there is any. Without a name there is none.
	Standby Target
	// Nodes are all nodes of the cluster, and Monitors the addresses of the monitors. The views of all maps
	// share them.
	Nodes    []wire.NodeInfo
	Monitors []string
	// Followers are the nodes that are far away.
	Followers []protocol.UUID
	// Refused is why this process will have no primary, for example because the monitors refuse it; empty: it
	// may have one. While it is set, no request waits for a primary.
	Refused string
}

// Target is a replica of an epoch.
type Target struct {
	Name    string // empty: there is none
	Address string // host:port
	Epoch   protocol.Epoch
}

// ViewOf returns what a map's record says. The slices must not be modified afterwards.
func ViewOf(cluster string, rec protocol.MapConfig, nodes []wire.NodeInfo, monitors []string) View {
	v := View{
		Primary: wire.PrimaryEvent{Cluster: cluster, Map: rec.Map, MapName: rec.Name, Epoch: rec.Epoch, Version: rec.Version},
		Nodes:   nodes, Monitors: monitors, Followers: rec.Followers,
	}
	if i := slices.IndexFunc(nodes, func(n wire.NodeInfo) bool { return n.UUID == rec.Primary.UUID }); i >= 0 {
		v.Primary.Name, v.Primary.Address = nodes[i].Name, nodes[i].Address
	}
	return v
}

// target returns the primary.
func (v *View) target() Target {
	return Target{Name: v.Primary.Name, Address: v.Primary.Address, Epoch: v.Primary.Epoch}
}

// Address returns the address of a node.
func (v *View) Address(node string) (address string, ok bool) {
	i := slices.IndexFunc(v.Nodes, func(n wire.NodeInfo) bool { return n.Name == node })
	if i < 0 {
		return "", false
	}
	return v.Nodes[i].Address, true
}

// Processes returns the addresses of all processes: each passes requests on to the primary. The monitors
// come first. A follower is left out unless it is the primary: requests would cross its link twice.
func (v *View) Processes() []string {
	all := slices.Clone(v.Monitors)
	for _, n := range v.Nodes {
		if n.Name == v.Primary.Name || !slices.Contains(v.Followers, n.UUID) {
			all = append(all, n.Address)
		}
	}
	return all
}
