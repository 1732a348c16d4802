// Package wire defines the JSON messages between the processes. Each has the version of its
// format. Golden files fix the JSON.
//
// Binary messages are with their connections: requests in package rpc, the frames of heartbeats in
// package heartbeat, and the stream of records in appnode/internal/replica/wire.go.
package wire

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Format is the version of the messages of this package.
const Format = 1

// The bounds of a message, in bytes.
const (
	// MaxMessage is for all that monitors and nodes send each other. The largest cluster's messages
	// fit: package largest makes them for tests.
	MaxMessage = 8 << 20
	// MaxOrder is for the body of an order, and of any other request to a monitor.
	MaxOrder = 1 << 20
)

// CheckFormat returns an error for a message of another format.
func CheckFormat(v int) error {
	if v != Format {
		return problem.Errorf(problem.UnsupportedVersion, "the message has format %d, and this process speaks format %d: run the same release everywhere", v, Format)
	}
	return nil
}

// Paths of the internal interface.
const (
	PathHeartbeat = "/internal/heartbeat" // Upgrade at a monitor: Heartbeat → Assignment, repeatedly
	PathProbe     = "/heartbeat"          // GET at a node: → Heartbeat; with ?only=default, without the other maps
	PathAssign    = "/internal/assign"    // POST at a node: Assignment → Heartbeat
	PathRing      = "/internal/ring"      // POST at a node, without a message: it sends its heartbeats now
	PathProposal  = "/internal/proposal"  // POST at a monitor: Proposal → ProposalAnswer
	PathStream    = "/internal/stream"    // Upgrade at a node
	PathSnapshot  = "/internal/snapshot"  // GET at a node
)

// Request and answer headers of the client API.
const (
	HeaderNode        = "Understudy-Node"        // name of the node that answered
	HeaderRevision    = "Understudy-Revision"    // of the answer; in a request: the least wanted
	HeaderCopies      = "Understudy-Copies"      // number of replicas that hold the write durably
	HeaderConsistency = "Understudy-Consistency" // linearizable, session or stale
	HeaderKey         = "Idempotency-Key"        // of a write: the client's id for it
	HeaderDeadline    = "Understudy-Deadline"    // of an order: when it expires, on its receiver's clock
	HeaderRepeated    = "Understudy-Repeated"    // "true" if the write was applied by an earlier request
)

// Levels of HeaderConsistency.
const (
	Linearizable = "linearizable"
	Session      = "session"
	Stale        = "stale"
)

// Heartbeat is a node's report about itself. The node sends it to every monitor in each heartbeat
// interval, and answers probes with it.
type Heartbeat struct {
	V int `json:"v"`
	protocol.NodeReport

	// The rest is only for the status.

	Sent     time.Time         `json:"sent"`     // the node's wall clock
	Requests Latencies         `json:"requests"` // that copies here have answered since the start
	Waits    Waits             `json:"waits,omitzero"`
	Sees     map[string]string `json:"sees,omitempty"` // by node name: up or down
	// AllowKill is true if operators may kill or freeze the process.
	AllowKill bool `json:"allow_kill,omitempty"`
	// Encryption is nil without a secret, as everywhere.
	Encryption *Encryption `json:"encryption,omitempty"`
	// VirtualAddress is also read by the other nodes, before they take it.
	VirtualAddress VirtualAddress `json:"virtual_address,omitzero"`
}

// Encryption is how a process with a secret is reached.
type Encryption struct {
	Lines []string `json:"lines"`           // ids of the secret's lines, in order
	Plain []string `json:"plain,omitempty"` // hosts that came without encryption in the last ten minutes
}

// NodeInfo is how nodes find each other.
type NodeInfo struct {
	Name    string        `json:"name"`
	UUID    protocol.UUID `json:"uuid"`
	Boot    protocol.Boot `json:"boot"`
	Address string        `json:"address"`
}

// Assignment is the registry's state for the nodes. Monitors send it in answer to heartbeats,
// and at once when a map record changes.
type Assignment struct {
	V int `json:"v"`
	// Leads is true if the sender leads. The state of other monitors may be slightly old.
	Leads   bool   `json:"leads,omitempty"`
	Cluster string `json:"cluster"`
	// Former is an id of the same cluster that a node without data may have. See
	// [registry.Registry].
	Former string `json:"former,omitempty"`
	// Event is the id of the registry's newest event. It orders two assignments.
	Event    uint64               `json:"event"`
	Maps     []protocol.MapConfig `json:"maps"`
	Dropped  []protocol.MapID     `json:"dropped,omitempty"` // maps whose data is to be deleted
	Nodes    []NodeInfo           `json:"nodes"`
	Monitors []string             `json:"monitors"` // host:port of each monitor
	Settings protocol.Settings    `json:"settings"`
	Users    protocol.Users       `json:"users,omitzero"`
	Stamps   registry.Stamps      `json:"stamps,omitzero"`
	Level    protocol.Level       `json:"level,omitempty"` // features above it are off
}

// HasManyMaps reports whether a message with all maps costs more than another round trip.
func (a *Assignment) HasManyMaps() bool { return len(a.Maps) >= 10 }

// Pause returns the least time between two messages about the maps, in either direction. A failover of
// hundreds of maps changes the state all the time, and messages without a pause would take the CPU from
// it. It is 1 ms for each ten maps, or for each forty if the messages have only the changes: both sides
// still look at all maps for each.
func (a *Assignment) Pause() time.Duration {
	if a.Level >= protocol.ChangesLevel {
		return time.Duration(len(a.Maps)/40) * time.Millisecond
	}
	return time.Duration(len(a.Maps)/10) * time.Millisecond
}

// Proposal asks the registry to change the in-sync set. Only the primary sends it.
type Proposal struct {
	V       int                   `json:"v"`
	Cluster string                `json:"cluster"`
	Change  protocol.ChangeInSync `json:"change"`
	// More has changes of other maps, up to [MaxChanges] with Change. Each is decided by itself. A node
	// sets it from [protocol.ChangesLevel] on, because older monitors ignore it.
	More []protocol.ChangeInSync `json:"more,omitempty"`
}

// MaxChanges bounds the changes in one [Proposal].
const MaxChanges = 128

// Changes returns all changes of the proposal.
func (p *Proposal) Changes() []protocol.ChangeInSync {
	return append([]protocol.ChangeInSync{p.Change}, p.More...)
}

// ProposalAnswer has the map record after the decision. The primary learns the decision from
// the record alone.
//
// It has a record for each accepted change, the first in Record. If all were refused, the answer is
// the first refusal instead.
type ProposalAnswer struct {
	V      int                  `json:"v"`
	Record protocol.MapConfig   `json:"record"`
	More   []protocol.MapConfig `json:"more,omitempty"`
}

// Cluster is the answer of GET /v1/cluster at a monitor.
type Cluster struct {
	Cluster  string        `json:"cluster"`
	Unknown  string        `json:"unknown,omitempty"` // why this monitor is in no cluster yet
	Leader   string        `json:"leader"`
	Term     uint64        `json:"term"`
	Monitors []MonitorView `json:"monitors"`
	Maps     []MapView     `json:"maps"`
	Nodes    []NodeView    `json:"nodes"`
	// Refused are the nodes that send heartbeats but do not belong to the cluster.
	Refused  []Witness         `json:"refused,omitempty"`
	Settings protocol.Settings `json:"settings"`
	Level    protocol.Level    `json:"level"` // features above it are off
}

// MonitorView is one monitor.
type MonitorView struct {
	Name      string `json:"name"`
	Address   string `json:"address"`
	Leader    bool   `json:"leader"`
	Reachable bool   `json:"reachable"`

	Program    protocol.Program `json:"program,omitzero"` // only if it is reachable
	Encryption *Encryption      `json:"encryption,omitempty"`
}

// MapView is a map's status, with node names instead of ids.
type MapView struct {
	Map      protocol.MapID   `json:"map"`
	Name     string           `json:"name"`
	Epoch    protocol.Epoch   `json:"epoch"`
	Version  protocol.Version `json:"version"`
	Primary  string           `json:"primary"`
	Serving  bool             `json:"serving"`
	Hidden   bool             `json:"hidden,omitempty"` // its restore has not ended
	Size     MapSize          `json:"size"`
	InSync   []string         `json:"in_sync"`
	Leaving  []string         `json:"leaving,omitempty"`
	Members  []string         `json:"members"`
	Spares   []string         `json:"spares"` // nodes that could replace a member
	Failover FailoverView     `json:"failover"`
}

// MapSize is how much a map's primary holds.
type MapSize struct {
	Keys   int          `json:"keys"`
	Bytes  int64        `json:"bytes"`  // of memory
	Writes protocol.Seq `json:"writes"` // since the map was created
}

// FailoverView says whether a failover is possible now, and otherwise why not.
type FailoverView struct {
	Possible  bool   `json:"possible"`
	Candidate string `json:"candidate"`
	Reason    string `json:"reason"`
	Loss      string `json:"loss"`       // which writes would be lost if the primary failed now
	CrashedMS int64  `json:"crashed_ms"` // time to a promotion after a crash
	SilentMS  int64  `json:"silent_ms"`  // the same after a hang, a power failure or a broken cable
}

// NodeView is one node as the monitor sees it.
type NodeView struct {
	Name           string            `json:"name"`
	UUID           protocol.UUID     `json:"uuid"`
	Boot           protocol.Boot     `json:"boot"`
	Address        string            `json:"address"`
	Program        protocol.Program  `json:"program,omitzero"`
	State          protocol.State    `json:"state"`
	Maintenance    bool              `json:"maintenance"`
	Removed        bool              `json:"removed,omitempty"` // removed by an operator
	Follower       bool              `json:"follower,omitempty"`
	NotFollowing   string            `json:"not_following,omitempty"` // a sentence, if a follower cannot be registered as one
	Closed         string            `json:"closed,omitempty"`        // a sentence, if no process can connect to it
	Maps           []NodeMapView     `json:"maps"`
	HeartbeatAgeMS int64             `json:"heartbeat_age_ms"` // -1: none yet
	Heartbeats     uint64            `json:"heartbeats"`       // that this monitor has received since the node's start
	Requests       Latencies         `json:"requests"`         // that copies there have answered since the node's start
	AllowKill      bool              `json:"allow_kill,omitempty"`
	ClockSkewMS    int64             `json:"clock_skew_ms"`
	Disk           protocol.Disk     `json:"disk"`
	Sees           map[string]string `json:"sees"`
	Monitors       int               `json:"monitors"` // in its flag -monitors
	Encryption     *Encryption       `json:"encryption,omitempty"`
	VirtualAddress VirtualAddress    `json:"virtual_address,omitzero"`
}

// NodeMapView is one replica as the monitor sees it.
type NodeMapView struct {
	Map            protocol.MapID    `json:"map"`
	Name           string            `json:"name"`
	Role           protocol.Role     `json:"role"`
	State          protocol.State    `json:"state"`
	Position       protocol.Position `json:"position"`
	LagRecords     int64             `json:"lag_records"`
	CopiesBehindMS int64             `json:"copies_behind_ms"`    // age of the oldest record that it lacks
	LagBytes       int64             `json:"lag_bytes,omitempty"` // about, of the records that it lacks
	// Upstream is the node from which a standby gets its records.
	Upstream string `json:"upstream,omitempty"`
	// Trouble is why a standby has no stream of records.
	Trouble string `json:"trouble,omitempty"`
}

// History is the answer of GET /v1/history at a monitor.
type History struct {
	Cluster string                  `json:"cluster"`
	Events  []registry.HistoryEvent `json:"events"`
}

// Killed is the answer of POST /v1/nodes/{name}/kill at a monitor.
type Killed struct {
	Node string `json:"node"`
}

// Page is the answer of GET /v1/kv.
type Page struct {
	Items []Item `json:"items"`
	Next  string `json:"next,omitempty"` // pass as after= for the next page; empty: there is none
}

// Item is one key of a page. Exactly one of Value and Base64 is set.
type Item struct {
	Key    string  `json:"key"` // a kv.KeyText
	Value  *string `json:"value,omitempty"`
	Base64 *string `json:"base64,omitempty"`
	ETag   string  `json:"etag"`
}

// Explain is the answer of GET /v1/explain at a monitor.
type Explain struct {
	Cluster string        `json:"cluster"`
	Unknown string        `json:"unknown,omitempty"` // why this monitor is in no cluster yet
	Leads   bool          `json:"leads"`             // this monitor leads
	Paused  bool          `json:"paused"`            // no automatic failover
	Maps    []Explanation `json:"maps"`
}

// Explanation says which nodes could take over a map.
type Explanation struct {
	Map     protocol.MapID `json:"map"`
	Name    string         `json:"name"`
	Primary string         `json:"primary"`
	// Rule is the failover rule that applies now. When is its condition, and Does its action.
	Rule          string         `json:"rule"`
	When          string         `json:"when"`
	Does          string         `json:"does"`
	IfPrimaryDied IfPrimaryDied  `json:"if_primary_died"`
	Nodes         []NodeProspect `json:"nodes"`
}

// IfPrimaryDied says what would happen if the primary failed now.
type IfPrimaryDied struct {
	Candidate string `json:"candidate"` // empty: no node could take over
	Reason    string `json:"reason"`    // why no node could, and how to change that
	Loss      string `json:"loss"`
	CrashedMS int64  `json:"crashed_ms"` // time to a promotion after a crash
	SilentMS  int64  `json:"silent_ms"`  // the same after a hang, a power failure or a broken cable
}

// NodeProspect says whether a node could be promoted now.
type NodeProspect struct {
	Name          string `json:"name"`
	InSync        bool   `json:"in_sync"`
	CanBePromoted bool   `json:"can_be_promoted"`
	Why           string `json:"why"` // why not, and how to change that
}
