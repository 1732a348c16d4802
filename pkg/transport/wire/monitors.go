package wire

import "understudy.example/pkg/protocol"

// MaxMonitors bounds the monitors of a cluster: nodes send heartbeats to all of them.
const MaxMonitors = 64

// Paths between monitors.
const (
	// PathMeet: POST [MonitorSelf] → [MonitorSelf], between any two monitors.
	PathMeet = "/internal/monitor/meet"
	// PathJoin: POST [MonitorSelf] at the leader, from a monitor that wants to become a voter
	// or has moved.
	PathJoin = "/internal/monitor/join"
	// PathRaft: upgrade to the registry's Raft messages.
	PathRaft = "/internal/raft"
	// PathMonitors: POST adds a monitor; DELETE with a name below it removes one.
	PathMonitors = "/v1/monitors"
)

// HeaderForwarded names the monitor that forwarded a request to the leader. A request is
// forwarded only once.
const HeaderForwarded = "Understudy-Forwarded"

// MonitorSelf is a monitor's description of itself.
type MonitorSelf struct {
	V       int    `json:"v"`
	Name    string `json:"name"`
	ID      string `json:"id"` // name and uuid of the data directory: its identity as a voter
	Address string `json:"address"`
	// Born is true if the monitor has ever belonged to a registry. Until then, Peers are the
	// monitors that it wants to create one with.
	Born    bool     `json:"born"`
	Peers   []string `json:"peers,omitempty"`
	Cluster string   `json:"cluster"`
	Leader  string   `json:"leader"` // name of the leader as it knows it
	// Held is how far this monitor's log has come. Known is the same of the other monitors, by
	// id.
	Held  Held            `json:"held"`
	Known map[string]Held `json:"known,omitempty"`
	// Hears is the age of each node's last heartbeat, in milliseconds.
	Hears      map[string]int64 `json:"hears,omitempty"`
	Waits      Waits            `json:"waits,omitzero"`
	Encryption *Encryption      `json:"encryption,omitempty"`
	Program    protocol.Program `json:"program,omitzero"`
}

// Held is how far a monitor's registry log has come: its term, and the newest entry that it
// knows to be committed. Neither decreases, unless the monitor lost a part of its log.
type Held struct {
	Term  uint64 `json:"term"`
	Entry uint64 `json:"entry"`
}
