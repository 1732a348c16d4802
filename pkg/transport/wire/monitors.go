package wire

import (
	"fmt"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// MaxMonitors limits the number of monitors in a cluster, because every node sends heartbeats to all of them.
const MaxMonitors = 64

// Endpoints used between monitors.
const (
	// PathQueryPeer is where any two monitors exchange their [MonitorReport] via POST.
	PathQueryPeer = "/internal/monitor/query"
	// PathJoin is where a monitor posts its [MonitorReport] to the leader, to become a voter or to announce a new
	// address.
	PathJoin = "/internal/monitor/join"
	// PathRaft is upgraded to a connection that carries the registry's Raft messages.
	PathRaft = "/internal/raft"
	// PathMonitors is for operators. POST accepts a [MonitorRequest], and DELETE on /NAME removes a monitor.
	PathMonitors = "/v1/monitors"
)

// HeaderForwarded names the monitor that forwarded a request to the leader. A request is forwarded at most once.
const HeaderForwarded = "Understudy-Forwarded"

// MonitorReport is the state that a monitor reports about itself.
type MonitorReport struct {
	V       int    `json:"v"`
	Name    string `json:"name"`
	ID      string `json:"id"` // Raft ID: the name plus the data directory's UUID
	Address string `json:"address"`
	// HasRaftState is true if the monitor has ever been a member of a registry. Until then, Peers lists the monitors with which
	// it intends to bootstrap one.
	HasRaftState bool     `json:"has_raft_state"`
	Peers        []string `json:"peers,omitempty"`
	Cluster      string   `json:"cluster"`
	Leader       string   `json:"leader"` // name of the leader, as far as this monitor knows
	// Progress is the progress of this monitor's Raft log. PeerProgress is the progress that it has observed for other
	// monitors, by ID. A monitor that is behind what others have observed has lost part of its log.
	Progress     LogProgress            `json:"progress"`
	PeerProgress map[string]LogProgress `json:"peer_progress,omitempty"`
	// HeartbeatAgesMS is the time since this monitor last received a heartbeat from each node, in milliseconds.
	HeartbeatAgesMS map[string]int64   `json:"heartbeat_ages_ms,omitempty"`
	RequestStats    RequestStats       `json:"request_stats,omitzero"`
	Encryption      *Encryption        `json:"encryption,omitempty"`
	Build           protocol.BuildInfo `json:"build,omitzero"`
	// LibraryStats summarizes the slow requests reported to this monitor by the Go library, across all users.
	LibraryStats RequestStats `json:"library_stats,omitzero"`

	// StalledMS is how long a write to this monitor's log has been blocked, in milliseconds, or 0 if under one second.
	StalledMS int64 `json:"stalled_ms,omitzero"`
	// FastDisk and ReachablePeers are set only in a response to a leader whose disk is stalled. FastDisk is true if a test
	// write was fast enough for an election. ReachablePeers lists the monitors that this one can reach.
	FastDisk       bool     `json:"fast_disk,omitzero"`
	ReachablePeers []string `json:"reachable_peers,omitempty"`

	// UnreachableNodes maps node names to the incarnations that this monitor considers down or unreachable. Only the leader
	// sets it.
	UnreachableNodes map[string]protocol.Incarnation `json:"unreachable_nodes,omitempty"`
	// CannotConnect lists the addresses of the monitors and nodes to which this monitor's new connections fail. It is set
	// only in responses.
	CannotConnect []string `json:"cannot_connect,omitempty"`
	// DiskFault is the result of [DiskFault] for this monitor.
	DiskFault string `json:"disk_fault,omitempty"`
	// BackupFailed is set if the last scheduled backup on this monitor's machine failed.
	BackupFailed bool `json:"backup_failed,omitzero"`
	// RestartFault is set if this monitor would not start again.
	RestartFault *RestartFault `json:"restart_fault,omitempty"`
	// UnusableSettings describes the monitor's machine.
	UnusableSettings *UnusableSettings `json:"unusable_settings,omitempty"`
	// Witness is this monitor's status for the witness, if there is one.
	Witness *protocol.WitnessStatus `json:"witness,omitempty"`
	// Alert is set in the responses of a monitor that has a hook.
	Alert *Alert `json:"alert,omitempty"`
}

// Alert is the latest change of the cluster's health that was announced to the hooks. The zero value means that none was.
type Alert struct {
	// Version increases with every change of the other fields. Monitors keep the alert with the highest one.
	Version   uint64 `json:"version"`
	ID        uint64 `json:"id"` // of the hook event
	Unhealthy bool   `json:"unhealthy"`
	// Codes lists the findings that were announced or, if Unhealthy is false, that were resolved.
	Codes []string `json:"codes,omitempty"`
	// Pending lists the kinds of hook that have not received the event: "command" and "webhook".
	Pending []string `json:"pending,omitempty"`
}

// DiskFault returns the status line for a monitor whose disk writes fail with err, or "" if err is nil.
func DiskFault(monitor string, err error) string {
	if err == nil {
		return ""
	}
	condition := "has a failed disk: repair or replace it"
	if disk.IsFull(err) {
		condition = "cannot write to its disk: free up disk space"
	}
	return fmt.Sprintf("monitor %s %s (%s)", monitor, condition, problem.Truncate(err.Error(), protocol.MaxFaultLength))
}

// LogProgress is a monitor's Raft term and commit index. Neither decreases unless the monitor has lost part of its log.
type LogProgress struct {
	Term   uint64 `json:"term"`
	Commit uint64 `json:"commit"`
}
