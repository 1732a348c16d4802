package routing

import (
	"errors"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Route is a process's view of a map's topology: the primary, the standbys and the processes that can forward requests.
// Monitors, nodes and the Go library each build it from their own sources. It is immutable and may be stale. It is
// unrelated to the primary's maximal in-sync set in appnode/replication.
type Route struct {
	// Primary has an empty name if the map has no primary.
	Primary wire.PrimaryEvent
	// InSync lists the standbys that can serve linearizable reads: those that are up, in sync and not leaving.
	InSync []Target
	// Standby is the best standby to read from, preferably in sync. Its name is empty if there is none.
	Standby Target
	// LocalPartner is the address of a pair's standby if it is on this machine and the primary is not, and otherwise
	// empty. It receives the reads that allow a read lease.
	LocalPartner string
	// Nodes lists all nodes in the cluster, and Monitors the monitor addresses. The routes of all maps share these
	// slices.
	Nodes    []wire.NodeInfo
	Monitors []string
	// AsyncStandbys lists the nodes that replicate all maps without being members. They may be behind a slow link.
	AsyncStandbys []protocol.UUID
	// RejectReason explains why this process cannot discover a primary, for example because the monitors reject it. While it
	// is set, requests fail with this reason instead of waiting.
	RejectReason string
	// IsLoginRejected reports that no server accepts the login, and at least one rejects it. Requests still wait for the
	// unreachable ones, but never beyond a request timeout.
	IsLoginRejected bool
}

// Target identifies a replica in one epoch. The same node in a later epoch is a different target.
type Target struct {
	Name    string // node name; empty if there is no replica
	Address string // host:port
	Epoch   protocol.Epoch
}

// NewRoute returns a Route with the primary and asynchronous standbys of a map configuration, but no other standbys. It
// retains the slices, which must not be modified afterwards.
func NewRoute(cluster string, config protocol.MapConfig, nodes []wire.NodeInfo, monitors []string) Route {
	r := Route{
		Primary: wire.PrimaryEvent{
			Cluster: cluster, Map: config.Map, MapName: config.Name, Epoch: config.Epoch, Version: config.Version,
		},
		Nodes:         nodes,
		Monitors:      monitors,
		AsyncStandbys: config.AsyncStandbys,
	}
	if i := slices.IndexFunc(nodes, func(n wire.NodeInfo) bool { return n.UUID == config.Primary.UUID }); i >= 0 {
		r.Primary.Name, r.Primary.Address = nodes[i].Name, nodes[i].Address
	}

	partner := config.Partner()
	if i := slices.IndexFunc(nodes, func(n wire.NodeInfo) bool { return n.UUID == partner }); i >= 0 && partner != "" {
		r.Primary.Partner = nodes[i].Address
	}
	return r
}

// rejection returns the error for a request that must not wait because RejectReason is set.
func (r *Route) rejection() error {
	if r.Primary.Dropped {
		return problem.Errorf(problem.NoSuchMap, "%s", r.RejectReason)
	}
	return errors.New(r.RejectReason)
}

// target returns the primary.
func (r *Route) target() Target {
	return Target{Name: r.Primary.Name, Address: r.Primary.Address, Epoch: r.Primary.Epoch}
}

// Address returns the address of the named node, and whether the node exists.
func (r *Route) Address(node string) (address string, ok bool) {
	i := slices.IndexFunc(r.Nodes, func(n wire.NodeInfo) bool { return n.Name == node })
	if i < 0 {
		return "", false
	}
	return r.Nodes[i].Address, true
}

// Processes returns the addresses of the processes that can forward requests to the primary, monitors first. It omits
// asynchronous standbys other than the primary, because requests would cross their link twice.
func (r *Route) Processes() []string {
	all := slices.Clone(r.Monitors)
	for _, n := range r.Nodes {
		if n.Name == r.Primary.Name || !slices.Contains(r.AsyncStandbys, n.UUID) {
			all = append(all, n.Address)
		}
	}
	return all
}
