package wire

import (
	"fmt"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/sys/disk"
)

// MaxMonitors bounds the monitors of a cluster, because each node sends heartbeats to all of them.
const MaxMonitors = 64

// Paths between monitors.
const (
	// PathQueryPeer is where any two monitors exchange their [MonitorSelf], by POST.
	PathQueryPeer = "/internal/monitor/meet"
	// PathJoin is where a monitor posts its [MonitorSelf] to the leader, to become a voter or to announce a new
	// address.
	PathJoin = "/internal/monitor/join"
	// PathRaft is upgraded to a connection for the registry's Raft messages.
	PathRaft = "/internal/raft"
	// PathMonitors is for operators. POST takes a [MonitorRequest], and DELETE with a name below it removes a monitor.
	PathMonitors = "/v1/monitors"
)

// HeaderForwarded names the monitor that forwarded a request to the leader. A request is
// forwarded only once.
const HeaderForwarded = "Understudy-Forwarded"

// MonitorSelf is a monitor's description of itself.
type MonitorSelf struct {
	V       int    `json:"v"`
	Name    string `json:"name"`
	ID      string `json:"id"` // its id in Raft: the name, and the uuid of its data directory
	Address string `json:"address"`
	// Born is true if the monitor has ever belonged to a registry. Until then, Peers lists the monitors with which it
	// wants to create one.
	Born    bool     `json:"born"`
	Peers   []string `json:"peers,omitempty"`
	Cluster string   `json:"cluster"`
	Leader  string   `json:"leader"` // the name of the leader, as far as this monitor knows
	// Held is the progress of this monitor's Raft log. Known is the progress that it has seen of the other monitors,
	// by id. A monitor that is behind what others know of it has lost a part of its log.
	Held  LogProgress            `json:"held"`
	Known map[string]LogProgress `json:"known,omitempty"`
	// Hears is the age of each node's last heartbeat at this monitor, in milliseconds.
	Hears      map[string]int64 `json:"hears,omitempty"`
	Waits      Waits            `json:"waits,omitzero"`
	Reports    []UserReport     `json:"reports,omitempty"` // that this monitor has received in the last hour
	Encryption *Encryption      `json:"encryption,omitempty"`
	Program    protocol.Program `json:"program,omitzero"`
	// LibraryWaits has the slow requests that the Go library of any user has reported to this monitor.
	LibraryWaits Waits `json:"library_waits,omitzero"`

	// StalledMS is how long a write to this monitor's log has waited, in milliseconds. It is 0 below one second.
	StalledMS int64 `json:"stalled_ms,omitzero"`
	// FastDisk and Reaches are set only in an answer to a leader whose disk is stalled. FastDisk is true if a test
	// write was fast enough for an election. Reaches has the names of the monitors that answer this one.
	FastDisk bool     `json:"fast_disk,omitzero"`
	Reaches  []string `json:"reaches,omitempty"`

	// Unreached has the boots that this monitor counts as down or closed, by the names of their nodes. Only the
	// leader sets it.
	Unreached map[string]protocol.Incarnation `json:"unreached,omitempty"`
	// DiskFault is the result of [DiskFault] for this monitor.
	DiskFault string `json:"disk_trouble,omitempty"`
	// Bucket is what this monitor knows of the bucket, if one votes.
	Bucket *witness.Status `json:"bucket,omitempty"`
}

// DiskFault returns the sentence for a monitor whose disk cannot be written because of err, or "" if err is nil.
func DiskFault(monitor string, err error) string {
	if err == nil {
		return ""
	}
	what := "has a failed disk: repair or replace it"
	if disk.IsFull(err) {
		what = "cannot write to its disk: free up disk space"
	}
	return fmt.Sprintf("monitor %s %s (%s)", monitor, what, problem.Head(err.Error(), protocol.MaxFaultLength))
}

// LogProgress is the progress of a monitor's Raft log: its term, and the newest entry that it knows to be committed. Neither
// decreases, unless the monitor has lost a part of its log.
type LogProgress struct {
	Term  uint64 `json:"term"`
	Entry uint64 `json:"entry"`
}
