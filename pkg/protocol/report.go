package protocol

import (
	"fmt"
	"slices"
	"sort"
	"time"

	"understudy.example/pkg/problem"
)

// DefaultPriority is the priority of a node for promotions if its flags do not set one.
const DefaultPriority = 50

// UnreachableAfter is how many probes on new connections a node must leave unanswered in a row. Then the monitor or
// node that sent them counts it as closed. See "A primary that is up, and of no use" in DESIGN.md.
const UnreachableAfter = 3

// MaxFaultLength bounds [MapReport.Fault] and similar texts in a heartbeat, in bytes.
const MaxFaultLength = 200

// NodeReport is a node's report about itself, in a heartbeat or in the answer to a probe. It is sent as JSON, with
// all durations in whole milliseconds.
type NodeReport struct {
	Cluster     string      `json:"cluster"` // the cluster's id; empty before the node has joined one
	Name        string      `json:"name"`
	UUID        UUID        `json:"uuid"`
	Incarnation Incarnation `json:"boot"`
	Address     string      `json:"address"`
	Priority    int         `json:"priority"` // a failover prefers higher ones, and never chooses 0
	State       State       `json:"state"`
	Stopping    bool        `json:"stopping,omitempty"` // the node hands over its roles, and then exits
	Async       bool        `json:"follower,omitempty"` // the node was started as a follower; its priority is then 0
	Disk        Disk        `json:"disk"`
	// Program is what the node runs. It does not change within a boot.
	Program Program `json:"program,omitzero"`
	// Level is the highest feature level that the node has seen its cluster use. A rebuilt registry gets it again.
	Level FeatureLevel `json:"level,omitempty"`
	// Maps has a report for each replica of the node, ordered by the ids of the maps.
	Maps    []MapReport `json:"maps"`
	Dropped []MapID     `json:"dropped,omitempty"` // the maps that the node knows to be dropped
	// Closed names the nodes that have not answered this node's last [UnreachableAfter] probes on new connections.
	Closed []string `json:"closed,omitempty"`
	// SeenMS has, for each node that this one has heard, how long ago that was.
	SeenMS map[string]int64 `json:"seen_ms,omitempty"`
	// Knows has the data directories of the other nodes by name, as this node last received them from the
	// registry. An adoption learns from it which nodes a lost registry had.
	Knows map[string]UUID `json:"knows,omitempty"`
	// Monitors is the number of monitors in the node's flag --monitors.
	Monitors int `json:"monitors"`
	// StrayMonitors counts those of them that do not belong to this registry. The monitor that receives the
	// report sets it, and only before the node has joined a cluster.
	StrayMonitors int `json:"-"`
	// UsersVersion is the version of the node's list of users. Users is that list, if it is newer than the
	// registry's.
	UsersVersion Version `json:"users_version,omitempty"`
	Users        *Users  `json:"users,omitempty"`
	// Generation is the newest stamp of the registry that the node has stored.
	Generation Generation `json:"stamp"`
	// VIP is also read by other nodes, to see whether the address is free before they take it.
	VIP VIP `json:"virtual_address,omitzero"`
}

// Map returns the report about a map. If the node has no replica of the map, only the id is set. It is a binary
// search, so n.Maps must be in order.
func (n *NodeReport) Map(id MapID) MapReport {
	i := sort.Search(len(n.Maps), func(i int) bool { return n.Maps[i].Map >= id })
	if i < len(n.Maps) && n.Maps[i].Map == id {
		return n.Maps[i]
	}
	return MapReport{Map: id}
}

// Holds reports whether the node has a replica of a map.
func (n NodeReport) Holds(id MapID) bool {
	return slices.ContainsFunc(n.Maps, func(r MapReport) bool { return r.Map == id })
}

// Epoch returns the highest epoch that the node has accepted for any map.
func (n NodeReport) Epoch() Epoch {
	var e Epoch
	for _, replica := range n.Maps {
		e = max(e, replica.Epoch)
	}
	return e
}

// JournalEpoch returns the epoch of the newest record in the node's journals.
func (n NodeReport) JournalEpoch() Epoch {
	var e Epoch
	for _, replica := range n.Maps {
		e = max(e, replica.Position.Epoch)
	}
	return e
}

// Version returns the highest version of any configuration that the node has taken in this boot.
func (n NodeReport) Version() Version {
	var v Version
	for _, replica := range n.Maps {
		v = max(v, replica.Version)
	}
	return v
}

// IsEmpty reports whether the node's journals have no records. It ignores the accepted epoch, because nodes accept
// one before they register.
func (n NodeReport) IsEmpty() bool {
	return !slices.ContainsFunc(n.Maps, func(r MapReport) bool { return r.Position.Seq > 0 })
}

// IsUnusable reports whether the node has journals, and none of them can be used.
func (n NodeReport) IsUnusable() bool {
	return len(n.Maps) > 0 && !slices.ContainsFunc(n.Maps, func(r MapReport) bool { return !r.IsCorrupt() })
}

// LongestBusy returns how long the node has been busy with one write or batch of any map.
func (n NodeReport) LongestBusy() time.Duration {
	d := n.Disk.Unsynced()
	for _, replica := range n.Maps {
		d = max(d, replica.Busy())
	}
	return d
}

// CheckPossible refuses a report whose stamp, epochs or versions cannot be valid. See [IsPossible].
func (n NodeReport) CheckPossible(now time.Time) error {
	if !IsPossible(n.Generation.Count, now) {
		return problem.Errorf(problem.BadRequest,
			"%s reports registry generation %d, which is out of range: stop it, remove stamp.json from its data directory, and start it again",
			n.Name, n.Generation.Count)
	}
	for _, replica := range n.Maps {
		if !IsPossible(replica.Epoch, now) || !IsPossible(replica.Version, now) ||
			!IsPossible(replica.Position.Epoch, now) || !IsPossible(replica.Commit.Epoch, now) {
			return problem.Errorf(problem.BadRequest,
				"%s reports epoch %d, version %d and position %s of map %d, which are out of range: restart it, and if that does not help, use an empty data directory",
				n.Name, replica.Epoch, replica.Version, replica.Position, replica.Map)
		}
	}
	return nil
}

// Disk is the condition of a node's disk.
type Disk struct {
	// OldestUnsyncedMS is the age of the oldest write or probe that the disk has not completed.
	OldestUnsyncedMS int64 `json:"oldest_unsynced_ms"`
	Full             bool  `json:"full,omitempty"`
	// Gone means that the data directory was deleted, renamed or replaced while the node runs. Full is then
	// true as well.
	Gone bool `json:"gone,omitempty"`
	// Failed is the error of the disk probe, in about [MaxFaultLength] bytes at most. It is empty once a probe succeeds.
	// A lack of space or of file descriptors is no failure.
	Failed string `json:"failed,omitempty"`
	// Repairing describes corruption that the node is repairing from memory, in about [MaxFaultLength] bytes at most.
	// It is empty once the repair has succeeded. No failover decision depends on it.
	Repairing string `json:"repairing,omitempty"`
}

// DescribeRepair returns a status line if the named node is repairing a corrupt file, or "".
func (d Disk) DescribeRepair(name string) string {
	if d.Repairing == "" {
		return ""
	}
	return name + " is repairing a corrupt file from memory: do not restart it until the repair completes, " +
		"and check its disk (" + d.Repairing + ")"
}

// Check returns an error if the disk of the named node has failed.
func (d Disk) Check(name string) error {
	if d.Failed == "" {
		return nil
	}
	return fmt.Errorf("%s has a failed disk: repair or replace it (%s)", name, d.Failed)
}

// Unsynced returns OldestUnsyncedMS as a duration.
func (d Disk) Unsynced() time.Duration { return time.Duration(d.OldestUnsyncedMS) * time.Millisecond }

// MapReport is a replica's report about itself.
type MapReport struct {
	Map      MapID    `json:"map"`
	Name     string   `json:"name"` // the map's name, as far as the node knows it
	Role     Role     `json:"role"`
	State    State    `json:"state"`
	Epoch    Epoch    `json:"epoch"`    // the accepted epoch
	Version  Version  `json:"version"`  // the version of the newest configuration taken in this boot
	Position Position `json:"position"` // the end of the journal
	Durable  Seq      `json:"durable"`  // the journal is on disk up to here
	// Commit is the highest position that the replica knows to be committed.
	Commit  Position `json:"commit"`
	Serving bool     `json:"serving"` // true at a primary whose epoch-start is committed
	Keys    int      `json:"keys"`
	Bytes   int64    `json:"bytes"` // the map's memory, as --max-bytes counts it
	// Unverified is true from the node's start until the replica has been a primary or has caught up with one. Until
	// then nothing has checked that its disk returned all the records that it had acknowledged. Version 0.2.0 omits it.
	Unverified bool `json:"unverified,omitempty"`
	// Written counts the bytes of a primary's journal. Only differences within one boot have a meaning.
	Written int64 `json:"written,omitempty"`
	// BusyMS is how long a primary has been at work on one batch. Waits for other processes do not count.
	BusyMS int64 `json:"busy_ms,omitempty"`
	// Upstream is the replica from which a standby gets its records: the primary, or in a chain another standby.
	// It is empty while the standby has no stream.
	Upstream UUID `json:"upstream,omitempty"`
	// Fault says why a standby has no stream, in about [MaxFaultLength] bytes at most.
	Fault string `json:"trouble,omitempty"`
	// Peers is what a primary knows about its standbys.
	Peers []PeerReport `json:"peers,omitempty"`
}

// IsCorrupt reports whether the journal cannot be used.
func (r MapReport) IsCorrupt() bool { return r.State == StateCorrupt }

// Busy returns BusyMS as a duration.
func (r MapReport) Busy() time.Duration { return time.Duration(r.BusyMS) * time.Millisecond }

// PeerReport is a standby as its primary sees it.
type PeerReport struct {
	UUID         UUID  `json:"uuid"`
	Connected    bool  `json:"connected"`
	InMaximalSet bool  `json:"in_view"`
	Durable      Seq   `json:"durable"`
	BehindMS     int64 `json:"behind_ms"` // the age of the oldest record that it has not acknowledged
	// WriteDelayMS is how much it adds to the latency of writes. It is 0 unless the standby is persistently slow.
	WriteDelayMS int64 `json:"write_delay_ms,omitempty"`
}
