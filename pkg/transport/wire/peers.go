package wire

import (
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
)

// Values of a node's view of another.
const (
	SeesUp   = "up"
	SeesDown = "down"
)

// Peer is a node's view of another one: part of GET /status at a node.
type Peer struct {
	Name    string            `json:"name"`
	UUID    protocol.UUID     `json:"uuid"`
	Address string            `json:"address"`
	Sees    string            `json:"sees"`   // up or down
	AgeMS   int64             `json:"age_ms"` // since its last answer; -1: none yet
	Why     string            `json:"why,omitempty"`
	State   protocol.State    `json:"state,omitempty"` // this and the following are from its last answer
	Role    protocol.Role     `json:"role,omitempty"`
	Epoch   protocol.Epoch    `json:"epoch"`
	At      protocol.Position `json:"position"`
	// LagRecords is the number of records behind the newest known position.
	LagRecords int64 `json:"lag_records"`
}

// Moved answers POST /v1/nodes/{name}/moved at a monitor: the in-sync copy is now at Address.
type Moved struct {
	Node    string `json:"node"`
	From    string `json:"from"`
	Address string `json:"address"`
}

// Removed answers DELETE /v1/nodes/{name} at a monitor.
type Removed struct {
	Node string `json:"node"`
	Why  string `json:"why"` // what happens next
}

// Difference is a disagreement between a node and the monitor on whether another node is up.
type Difference struct {
	By, Of string
	Sees   string // By's view: up or down
}

// viewsAgree is how long nodes may take to notice that another one is gone, in milliseconds.
const viewsAgree = 2000

// Differences returns all disagreements between the nodes and the monitor. It ignores nodes
// that the monitor cannot reach, because their last report is old, and nodes that have just gone.
// It also ignores views of closed nodes: neither the others nor the monitor can connect to them.
// Followers are too far away for the nodes' questions; their lag shows whether they are reached.
func (c Cluster) Differences() []Difference {
	up := map[string]bool{}
	for _, n := range c.Nodes {
		reached := n.State != protocol.StateUnreachable
		if n.Closed == "" && !n.Follower && (reached || n.HeartbeatAgeMS < 0 || n.HeartbeatAgeMS >= viewsAgree) {
			up[n.Name] = reached
		}
	}
	var out []Difference
	for _, n := range c.Nodes {
		for _, of := range slices.Sorted(maps.Keys(n.Sees)) {
			heard, known := up[of]
			if known && !n.Follower && n.State != protocol.StateUnreachable && heard != (n.Sees[of] == SeesUp) {
				out = append(out, Difference{By: n.Name, Of: of, Sees: n.Sees[of]})
			}
		}
	}
	return out
}
