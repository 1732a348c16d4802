package protocol

import (
	"slices"
	"sort"
	"time"

	"understudy.example/pkg/problem"
)

// DefaultPriority is the priority of a node for promotions if its flags do not set one.
const DefaultPriority = 50

// ClosedAfter is how many questions on new connections a node must leave without an answer,
// in a row, until it counts as closed to whoever asks.
const ClosedAfter = 3

// MaxTrouble bounds the text of a MapReport's trouble, in bytes.
const MaxTrouble = 200

// NodeReport is a node's report about itself, in a heartbeat or in the answer to a
// probe. Its JSON is the heartbeat's, so whole milliseconds are the unit of all durations.
type NodeReport struct {
	Cluster  string `json:"cluster"` // empty before the node has joined one
	Name     string `json:"name"`
	UUID     UUID   `json:"uuid"`
	Boot     Boot   `json:"boot"`
	Address  string `json:"address"`
	Priority int    `json:"priority"`
	State    State  `json:"state"`
	Stopping bool   `json:"stopping,omitempty"` // it hands over its roles, then exits
	Follower bool   `json:"follower,omitempty"` // it was started as one; its priority is then 0
	Disk     Disk   `json:"disk"`
	// Program does not change within a boot.
	Program Program `json:"program,omitzero"`
	// Maps has the replicas here, in the order of their maps.
	Maps    []MapReport `json:"maps"`
	Dropped []MapID     `json:"dropped,omitempty"` // maps that the node knows to be dropped
	// Closed names the nodes that did not answer this one's last ClosedAfter questions on
	// new connections.
	Closed []string `json:"closed,omitempty"`
	// SeenMS has, for each node that this one has heard, how long ago that was.
	SeenMS map[string]int64 `json:"seen_ms,omitempty"`
	// Knows has the data directories of the other nodes, by node name, as the registry
	// last named them to this node.
	Knows map[string]UUID `json:"knows,omitempty"`
	// Monitors is the number of monitors in the node's flag -monitors.
	Monitors int `json:"monitors"`
	// StrayMonitors counts those of them that do not belong to this registry. The monitor that
	// receives the report adds it, and only before the node has joined a cluster.
	StrayMonitors int `json:"-"`
	// UsersVersion is the version of the node's list of users. Users is that list, if it is newer than
	// the registry's.
	UsersVersion Version `json:"users_version,omitempty"`
	Users        *Users  `json:"users,omitempty"`
	// Stamp is the newest stamp of the registry that the node has stored.
	Stamp Stamp `json:"stamp"`
}

// Map returns the report about a map; it is empty if the node has no replica of it. The reports
// must be in the order of their maps.
func (n *NodeReport) Map(id MapID) MapReport {
	i := sort.Search(len(n.Maps), func(i int) bool { return n.Maps[i].Map >= id })
	if i < len(n.Maps) && n.Maps[i].Map == id {
		return n.Maps[i]
	}
	return MapReport{Map: id}
}

// Holds reports whether the node has a replica of a map.
func (n NodeReport) Holds(id MapID) bool {
	return slices.ContainsFunc(n.Maps, func(g MapReport) bool { return g.Map == id })
}

// Epoch returns the highest epoch that the node has accepted for any map.
func (n NodeReport) Epoch() Epoch {
	var e Epoch
	for _, g := range n.Maps {
		e = max(e, g.Epoch)
	}
	return e
}

// JournalEpoch returns the epoch of the newest record in the node's journals.
func (n NodeReport) JournalEpoch() Epoch {
	var e Epoch
	for _, g := range n.Maps {
		e = max(e, g.Position.Epoch)
	}
	return e
}

// Version returns the highest version of a record that the node has taken in this
// boot.
func (n NodeReport) Version() Version {
	var v Version
	for _, g := range n.Maps {
		v = max(v, g.Version)
	}
	return v
}

// IsEmpty reports whether the node's journals have no records. The accepted epoch does
// not matter: nodes accept one before they register.
func (n NodeReport) IsEmpty() bool {
	return !slices.ContainsFunc(n.Maps, func(g MapReport) bool { return g.Position.Seq > 0 })
}

// IsUnusable reports whether the node has journals, and none of them can be used.
func (n NodeReport) IsUnusable() bool {
	return len(n.Maps) > 0 && !slices.ContainsFunc(n.Maps, func(g MapReport) bool { return !g.IsCorrupt() })
}

// LongestBusy returns how long the node has been busy with one write or batch of any map.
func (n NodeReport) LongestBusy() time.Duration {
	d := n.Disk.Unsynced()
	for _, g := range n.Maps {
		d = max(d, g.Busy())
	}
	return d
}

// CheckPossible refuses a report whose epochs or versions cannot be valid.
func (n NodeReport) CheckPossible(now time.Time) error {
	if !IsPossible(n.Stamp.Count, now) {
		return problem.Errorf(problem.BadRequest, "%s reports stamp %d of the registry, which no cluster reaches: stop it, remove stamp.json from its data directory, and start it again", n.Name, n.Stamp.Count)
	}
	for _, g := range n.Maps {
		if !IsPossible(g.Epoch, now) || !IsPossible(g.Version, now) || !IsPossible(g.Position.Epoch, now) || !IsPossible(g.Commit.Epoch, now) {
			return problem.Errorf(problem.BadRequest, "%s reports epoch %d, version %d and position %s of map %d, which no cluster reaches: start it again, and if that does not help, with an empty data directory",
				n.Name, g.Epoch, g.Version, g.Position, g.Map)
		}
	}
	return nil
}

// Disk is the condition of a node's disk.
type Disk struct {
	// OldestUnsyncedMS is the age of the oldest write or probe that the disk has not completed.
	OldestUnsyncedMS int64 `json:"oldest_unsynced_ms"`
	Full             bool  `json:"full,omitempty"`
	// Gone means that the data directory was deleted, renamed or replaced while the node runs. Full is
	// true, too.
	Gone bool `json:"gone,omitempty"`
}

// Unsynced returns OldestUnsyncedMS.
func (d Disk) Unsynced() time.Duration { return time.Duration(d.OldestUnsyncedMS) * time.Millisecond }

// MapReport is a replica's report about itself.
type MapReport struct {
	Map      MapID    `json:"map"`
	Name     string   `json:"name"` // of the map, as far as the node knows
	Role     Role     `json:"role"`
	State    State    `json:"state"`
	Epoch    Epoch    `json:"epoch"`    // the accepted epoch
	Version  Version  `json:"version"`  // of the newest configuration taken in this boot
	Position Position `json:"position"` // end of the journal
	Durable  Seq      `json:"durable"`
	// Commit is the highest position that the replica knows to be committed.
	Commit  Position `json:"commit"`
	Serving bool     `json:"serving"` // true at a primary whose epoch-start is committed
	Keys    int      `json:"keys"`
	Bytes   int64    `json:"bytes"` // of memory, as -max-bytes counts them
	// Written counts the bytes of a primary's journal. Only differences within one boot have a meaning.
	Written int64 `json:"written,omitempty"`
	// BusyMS is how long a primary has been at work on one batch, without waits for others.
	BusyMS int64 `json:"busy_ms,omitempty"`
	// Upstream is the replica from which a standby gets its records: the primary, or in a chain
	// another standby. It is empty without a stream.
	Upstream UUID `json:"upstream,omitempty"`
	// Trouble is why a standby without a stream has none, in about [MaxTrouble] bytes at most.
	Trouble string `json:"trouble,omitempty"`
	// Peers is a primary's view of its standbys.
	Peers []PeerReport `json:"peers,omitempty"`
}

// IsCorrupt reports whether the journal cannot be used.
func (g MapReport) IsCorrupt() bool { return g.State == StateCorrupt }

// Busy returns BusyMS.
func (g MapReport) Busy() time.Duration { return time.Duration(g.BusyMS) * time.Millisecond }

// PeerReport is a standby as its primary sees it.
type PeerReport struct {
	UUID      UUID  `json:"uuid"`
	Connected bool  `json:"connected"`
	InView    bool  `json:"in_view"`
	Durable   Seq   `json:"durable"`
	BehindMS  int64 `json:"behind_ms"` // age of the oldest unacknowledged record
}
