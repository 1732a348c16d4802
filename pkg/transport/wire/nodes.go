package wire

import (
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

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

// VirtualAddress is what a node with -virtual-address says about it.
type VirtualAddress struct {
	Address string       `json:"address"` // without a port
	State   AddressState `json:"state,omitempty"`
	// Trouble is why the node cannot use the address, in about [protocol.MaxTrouble] bytes at most.
	Trouble string `json:"trouble,omitempty"`
}

// AddressState is what a node does with its virtual address.
type AddressState string

// The states of a virtual address at a node.
const (
	AddressAbsent    AddressState = ""
	AddressAwaited   AddressState = "awaited" // the node is the primary, and waits until no other has it
	AddressHeld      AddressState = "held"
	AddressReleasing AddressState = "releasing" // open requests finish
)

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

// NodeInfo is how nodes find each other.
type NodeInfo struct {
	Name    string        `json:"name"`
	UUID    protocol.UUID `json:"uuid"`
	Boot    protocol.Boot `json:"boot"`
	Address string        `json:"address"`
}

// MaxChanges bounds the changes in one [Proposal].
const MaxChanges = 128

// Proposal asks the registry to change the in-sync set. Only the primary sends it.
type Proposal struct {
	V       int                   `json:"v"`
	Cluster string                `json:"cluster"`
	Change  protocol.ChangeInSync `json:"change"`
	// More has changes of other maps, up to [MaxChanges] with Change. Each is decided by itself. A node
	// sets it from [protocol.ChangesLevel] on, because older monitors ignore it.
	More []protocol.ChangeInSync `json:"more,omitempty"`
}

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

// PathSeal is the path for a [SealOrder] to the primary. The answer is a [SealAnswer].
const PathSeal = "/internal/seal"

// SealOrder asks the primary to stop writing, so that a standby can take over.
type SealOrder struct {
	V       int            `json:"v"`
	Cluster string         `json:"cluster"`
	Map     protocol.MapID `json:"map"`
	Epoch   protocol.Epoch `json:"epoch"`
	To      protocol.UUID  `json:"to"`
}

// SealAnswer has the end of the journal, which the standby holds completely.
type SealAnswer struct {
	V        int               `json:"v"`
	Position protocol.Position `json:"position"`
}
