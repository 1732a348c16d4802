package wire

import "understudy.example/pkg/protocol"

// PathAdopt is the path to rebuild the registry from the nodes: POST takes an [AdoptOrder] and
// answers with [Adopted]; GET answers with [Witnesses].
const PathAdopt = "/v1/adopt"

// AdoptOrder asks for a lost registry to be rebuilt from the nodes.
type AdoptOrder struct {
	Node   string `json:"node,omitempty"` // the next primary; empty: for each map the node that has all of it
	Reason string `json:"reason"`
	Force  bool   `json:"force,omitempty"` // even if acknowledged writes may be lost
}

// Adopted answers an [AdoptOrder] that was carried out.
type Adopted struct {
	Node    string               `json:"node,omitempty"`
	Cluster string               `json:"cluster"` // the nodes' cluster, now also the registry's
	Maps    []protocol.MapConfig `json:"maps"`
	Loss    string               `json:"loss,omitempty"` // why acknowledged writes may be lost; empty: none are
	Serving bool                 `json:"serving"`        // the primary serves already
	Heard   []Witness            `json:"heard"`          // the reports on which it was based
}

// Witnesses has the last report of every node to the leader, including refused ones.
type Witnesses struct {
	Cluster string    `json:"cluster"` // of the registry
	Heard   []Witness `json:"heard"`
}

// Witness is a node's last report.
type Witness struct {
	Name    string         `json:"name"`
	UUID    protocol.UUID  `json:"uuid"`
	Address string         `json:"address"`
	Cluster string         `json:"cluster"`
	State   protocol.State `json:"state"`
	AgoMS   int64          `json:"ago_ms"` // age of the report
	There   bool           `json:"there"`  // the node is still reporting
	// Why says why the node is refused; "" if it is not.
	Why  string               `json:"why,omitempty"`
	Maps []protocol.MapReport `json:"maps"`
}
