package failover

import (
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// EffectKind selects what the caller of the monitor must do.
type EffectKind uint8

// The monitor's effects.
const (
	// EffectProbe requests a report from Node at Address on a new connection. The
	// caller passes the outcome to ProbeDone.
	EffectProbe EffectKind = iota + 1
	// EffectPropose proposes Command to the registry.
	EffectPropose
	// EffectLog writes Text about Node to the log.
	EffectLog
	// EffectFailover reports that a change of the primary is complete: Report.
	EffectFailover
	// EffectAnswered reports that the new primary has answered its first request. It
	// follows EffectFailover and has the same Report, with that time added.
	EffectAnswered
	// EffectSeal requests that the primary Node at Address seals Epoch for replica To.
	// The caller passes the answer to SealAnswered with the same Order.
	EffectSeal
	// EffectOrderDone reports how Order ended. Report is set if it succeeded.
	// Otherwise Text says why it was given up.
	EffectOrderDone
	// EffectAskPeers asks the other monitors when they last heard Node. The caller
	// passes the answers to PeerHears.
	EffectAskPeers
	// EffectYield proposes Command, a note, and transfers the leadership to the
	// monitor Peer.
	EffectYield
)

// Effect is one action for the caller of the monitor.
type Effect struct {
	Kind    EffectKind
	Node    string
	Address string
	Probe   uint64        // the number for ProbeDone
	Within  time.Duration // how long to wait for the answer to a probe
	Command registry.Command
	Level   LogLevel
	Map     protocol.MapID
	Text    string
	Detail  string
	Retry   int // which retry this is, of Retries
	Retries int
	Report  Failover
	Order   uint64
	Epoch   protocol.Epoch
	To      protocol.UUID
	Peer    string // the name of another monitor
}

// LogLevel is the level of a EffectLog.
type LogLevel uint8

// The levels of EffectLog.
const (
	LogInfo LogLevel = iota
	LogWarn
	LogError
)
