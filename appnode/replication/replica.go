// Package replication implements the state machine of a single replica, which decides when it may acknowledge a write,
// serve a read, follow a primary or become the primary. The package performs no I/O and never reads the clock. Its
// caller, appnode/internal/replica, feeds it events and executes the resulting effects.
//
// Read PROTOCOL.md first, then the files in this order:
//   - replica.go: [Replica] applies configurations and changes roles.
//   - primary.go: [Primary] commits writes and confirms reads.
//   - insync.go: the primary adds and removes in-sync standbys. peer.go tracks their progress.
//   - standby.go: a standby reconciles its journal with the primary's and replicates from it.
//   - read_lease.go: both replicas of a pair serve reads without a round trip.
//   - quiesce.go: the primary pauses for a switchover.
//   - release.go: a [StrayReplica] determines whether it may be deleted.
//
// The package is part of the pure core, and may import only pkg/protocol and pkg/problem.
package replication

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// ConnID identifies one of a replica's replication connections. The caller assigns increasing IDs starting at 1. Zero
// means no connection.
type ConnID uint64

// Limits holds a replica's timing parameters. They affect only when something happens, never whether it is safe. They
// are fixed in production and overridden only by tests.
type Limits struct {
	// AckTimeout is how long the primary waits for a standby that makes no progress before it requests its removal from
	// the in-sync set. It is also how long a standby has to catch up after entering the maximal set.
	AckTimeout time.Duration
	// BacklogTimeout is how long a record or read-index round may wait for a standby that does make progress.
	BacklogTimeout time.Duration
	// ReconnectTimeout is how long a standby may take to reconnect before its removal is requested.
	ReconnectTimeout time.Duration

	// MaxEnterLagBytes is the maximum replication lag, in bytes, at which a standby may enter the maximal set.
	MaxEnterLagBytes int64

	// MinBackoff is how long a removed standby is initially excluded from the maximal set. The backoff doubles with
	// each removal, up to MaxBackoff, and resets once the standby has stayed in sync for BackoffResetDelay.
	MinBackoff, MaxBackoff, BackoffResetDelay time.Duration

	// RequestInterval is the retry interval for an in-sync set change. Retries stop when a newer configuration arrives.
	RequestInterval time.Duration
	// KeepaliveInterval is the interval between read-index rounds in the absence of reads.
	KeepaliveInterval time.Duration
	// OverlapDelay and MaxRounds limit how read-index rounds overlap. See [Limits.NextRound].
	OverlapDelay time.Duration
	MaxRounds    int
	// SuspendThreshold is the gap between ticks above which the process is assumed to have been suspended. Responses
	// may have arrived unread during the gap, so it does not count toward standby timeouts.
	SuspendThreshold time.Duration
	// QuiesceTimeout is how long a quiesced primary waits for its successor before resuming.
	QuiesceTimeout time.Duration
}

// DefaultLimits returns the production limits, which the documented failover times assume.
func DefaultLimits() Limits {
	return Limits{
		AckTimeout:        500 * time.Millisecond,
		BacklogTimeout:    protocol.BacklogTimeout,
		ReconnectTimeout:  50 * time.Millisecond,
		MaxEnterLagBytes:  1 << 20,
		MinBackoff:        time.Second,
		MaxBackoff:        time.Minute,
		BackoffResetDelay: 5 * time.Minute,
		RequestInterval:   100 * time.Millisecond,
		KeepaliveInterval: 90 * time.Millisecond,
		OverlapDelay:      2 * time.Millisecond,
		MaxRounds:         64,
		SuspendThreshold:  200 * time.Millisecond,
		QuiesceTimeout:    2 * time.Second,
	}
}

// fastLinkExpiry is how long a round that took less than OverlapDelay prevents rounds from overlapping.
const fastLinkExpiry = time.Second

// NextRound returns when the next read-index round may start, given inFlight unconfirmed rounds. It returns false if
// one of them must complete first. startedAt is when the latest round started, and lastFastRoundAt is when a round last
// completed within OverlapDelay.
//
// A recent fast round indicates that slow rounds are CPU-bound rather than network-bound, so more rounds would only add
// load. The delay grows with inFlight, so that on a slow link the rounds are spread over the whole round trip. With a
// fixed delay they would reach MaxRounds early, and later reads would wait for the first response.
func (l Limits) NextRound(inFlight int, startedAt, fastAt time.Time) (time.Time, bool) {
	if inFlight == 0 {
		return time.Time{}, true
	}
	delay := l.OverlapDelay + l.OverlapDelay*time.Duration(inFlight)/8
	return protocol.MaxTime(startedAt.Add(delay), fastAt.Add(fastLinkExpiry)), inFlight < l.MaxRounds
}

// PersistentState is the persistent state that a replica recovers at startup.
type PersistentState struct {
	Accepted   protocol.Epoch      // latest epoch in which it was primary or standby
	Last       protocol.Position   // end of the journal, all of which is durable
	Commit     protocol.Seq        // highest seq known to be committed
	Boundaries []protocol.Boundary // start of each epoch in the journal
}

// EffectKind identifies an action that the replica's caller must perform.
type EffectKind uint8

// Effect kinds. A role change emits the first few in the order listed.
const (
	// EffectEndRole stops the current role's work, in particular the incoming stream. It is complete only when the old
	// role can no longer write to the journal and the entire journal is durable.
	EffectEndRole EffectKind = iota + 1
	// EffectPersistEpoch persists Effect.Epoch as the accepted epoch.
	EffectPersistEpoch
	// EffectCompleteRoleChange calls [Replica.CompleteRoleChange] once the preceding effects have completed.
	EffectCompleteRoleChange
	// EffectBeginPrimary starts the primary role. The first record appended must be the epoch-start record for
	// Effect.Epoch.
	EffectBeginPrimary
	// EffectBeginStandby starts the standby role, with Effect.Peer as the primary.
	EffectBeginStandby
	// EffectServe signals that the epoch-start record is committed and requests may be served.
	EffectServe
	// EffectPropose sends Effect.Change to the monitors. Delivery is best effort, because the primary retries.
	EffectPropose
	// EffectDropPeer closes the connection Effect.Conn.
	EffectDropPeer
	// EffectLog logs Effect.Text, which concerns Effect.Peer.
	EffectLog
	// EffectQuiesced signals that everything up to Effect.Position is committed, and hence durable on the successor,
	// Effect.Peer. The caller can now respond to the monitor's quiesce request.
	EffectQuiesced
	// EffectResume signals that the primary has resumed without handing over. Requests are evaluated and served again.
	EffectResume
)

// Effect is an action for the caller to perform. Kind determines which other fields are set. Effects must be executed
// in order.
type Effect struct {
	Kind     EffectKind
	Epoch    protocol.Epoch
	Peer     protocol.UUID
	Conn     ConnID
	Position protocol.Position
	Change   protocol.ChangeInSync
	Text     string
}

// phase is a replica's role, or the transition between two roles.
type phase uint8

const (
	phaseNoRole   phase = iota // neither primary nor following one
	phaseChanging              // the old role is stopping; CompleteRoleChange starts the next
	phaseStandby
	phasePrimary
)

// Replica is the state machine of a single replica. It determines the replica's role and tracks the journal's last,
// durable and committed positions.
//
// Configurations arrive from monitors and other nodes, and may be delayed, duplicated or reordered. When one arrives,
// the caller's goroutines are still appending, syncing and acknowledging records in the old role.
//
// Invariant: a replica acts in one epoch at a time and never returns to an earlier epoch, even after a crash. This
// fences a deposed primary, which needs its successor's acknowledgement for every read and write, while the successor
// has left that epoch permanently. A role change therefore takes three steps:
//  1. [Replica.ApplyConfig] applies a configuration that assigns a different role or epoch. The state machine leaves the
//     old role immediately and rejects messages from all connections.
//  2. The caller stops the old role's goroutines, syncs the journal and persists the new epoch.
//  3. The caller calls [Replica.CompleteRoleChange], which starts the role assigned by the latest configuration at that
//     time.
//
// A single-step change would be unsafe. A goroutine of the old role could append a record after the new role had read
// the end of the journal. A standby's handshake could advertise records that a power loss then destroys. And after a
// crash, the replica would have forgotten the new epoch and could follow the deposed primary again. See
// "Persistent state" and "Changing the primary" in PROTOCOL.md.
//
// Replica has no locks or goroutines. The caller must serialize all calls, including those to its [Primary]. Each call
// handles one event and queues effects, which the caller retrieves with [Replica.Effects] and may copy and execute
// without holding its lock. Calls that violate an invariant panic.
type Replica struct {
	state

	phase    phase
	verified bool         // has been primary, or caught up with a primary, since startup
	deposed  bool         // was primary in this incarnation, and no other primary has accepted it since
	primary  *Primary     // nil except in phasePrimary
	standby  standbyState // zero except in phaseStandby
}

// state is the part of a Replica that survives role changes. It is shared with the Primary.
type state struct {
	limits Limits
	mapID  protocol.MapID
	self   protocol.ReplicaIncarnation

	accepted protocol.Epoch     // accepted epoch, as persisted
	config   protocol.MapConfig // latest applied configuration
	// registered holds each replica's registered incarnation and address, as last seen by this node. The map is
	// replaced, never modified.
	registered map[protocol.UUID]protocol.IncarnationAddress

	last       protocol.Position   // end of the journal
	durable    protocol.Seq        // highest fsynced seq
	commit     protocol.Seq        // highest seq known to be committed
	boundaries []protocol.Boundary // start of each epoch in the journal

	boundUntil       time.Time           // end of the last read lease that this replica granted
	deferredConfig   *protocol.MapConfig // latest configuration that is waiting for boundUntil, or nil
	uptimeIsReliable bool                // see OnStart

	lastTick time.Time
	effects  []Effect // effects not yet retrieved by the caller
}

// New returns the state machine for a newly started replica, which has no role until it applies a configuration.
func New(limits Limits, mapID protocol.MapID, self protocol.ReplicaIncarnation, saved PersistentState) *Replica {
	return &Replica{
		limits:     limits,
		mapID:      mapID,
		self:       self,
		accepted:   saved.Accepted,
		last:       saved.Last,
		durable:    saved.Last.Seq,
		commit:     saved.Commit,
		boundaries: slices.Clone(saved.Boundaries),
	}
}

// ApplyConfig applies a configuration received from a monitor or another node, and reports whether it was accepted. Its
// version must exceed the current version and its epoch must be at least the accepted epoch, so a delayed older
// configuration has no effect. Out-of-range epochs and versions are also rejected.
//
// While a read lease binds the replica, it defers the configuration and returns false. See [Replica.DeferredUntil].
func (r *Replica) ApplyConfig(config protocol.MapConfig, now time.Time) (applied bool) {
	isStale := config.Version <= r.config.Version || config.Epoch < r.accepted
	if config.Map != r.mapID || isStale || config.CheckPlausible(now) != nil {
		return false
	}
	if r.IsBound(now) {
		r.deferConfig(config)
		return false
	}

	before := r.config
	r.config = config
	switch {
	case r.phase == phaseChanging:
		// CompleteRoleChange will use the latest configuration.
	case r.primary != nil && config.Epoch == r.primary.epoch && config.Primary == r.self:
		r.primary.onConfigChange(before, now)
	case r.phase == phaseStandby && config.Epoch == r.accepted && config.Primary == before.Primary && r.isAssigned():
		// Keep following the same primary.
	default:
		r.beginRoleChange()
	}
	return true
}

// isAssigned reports whether the configuration needs this replica.
func (r *Replica) isAssigned() bool { return r.config.WantsReplica(r.self.UUID) }

// beginRoleChange leaves the current role. Messages from all connections are rejected until CompleteRoleChange, so the
// old role cannot affect the new one.
func (r *Replica) beginRoleChange() {
	if r.primary != nil {
		r.deposed = true
	}
	r.primary = nil
	r.standby = standbyState{}
	r.phase = phaseChanging
	r.emit(Effect{Kind: EffectEndRole})
	r.requestRoleCompletion()
}

// requestRoleCompletion tells the caller to persist the configuration's epoch, if it is new, and then call
// CompleteRoleChange.
func (r *Replica) requestRoleCompletion() {
	if r.config.Epoch > r.accepted {
		r.emit(Effect{Kind: EffectPersistEpoch, Epoch: r.config.Epoch})
	}
	r.emit(Effect{Kind: EffectCompleteRoleChange})
}

// CompleteRoleChange completes [EffectCompleteRoleChange] by entering the role that the latest configuration assigns.
// The old role must have stopped, and accepted is the persisted epoch.
func (r *Replica) CompleteRoleChange(accepted protocol.Epoch, now time.Time) {
	assert(r.phase == phaseChanging, "CompleteRoleChange called outside a role change")
	assert(accepted >= r.accepted, "the accepted epoch decreased")
	assert(r.durable == r.last.Seq, "a role ended with an unsynced tail")
	r.accepted = accepted
	switch {
	case accepted < r.config.Epoch:
		// A newer configuration arrived in the meantime, or persisting the epoch failed.
		r.requestRoleCompletion()
	case r.config.Primary == r.self && r.last.Epoch < r.config.Epoch:
		// Only the promoted incarnation may start the epoch, and only once. After a crash the journal may lack records
		// that standbys have, and a later incarnation would write different records at the same positions.
		r.beginPrimary(now)
	case r.config.Primary.UUID != r.self.UUID && r.config.Epoch > 0 && r.isAssigned():
		r.phase = phaseStandby
		r.emit(Effect{Kind: EffectBeginStandby, Peer: r.config.Primary.UUID})
	default:
		r.phase = phaseNoRole
	}
}

// SetRegistered sets each replica's registered incarnation and address, against which a primary validates handshakes.
// The caller must not modify the map afterwards.
func (r *Replica) SetRegistered(incarnations map[protocol.UUID]protocol.IncarnationAddress) {
	r.registered = incarnations
}

// OnAppend records that the next record was written to the journal at p. It need not be durable yet.
func (r *Replica) OnAppend(p protocol.Position, now time.Time) {
	assert(p.Seq == r.last.Seq+1, "appended %s after %s", p, r.last)
	assert(p.Epoch >= r.last.Epoch, "appended %s after %s", p, r.last)
	if p.Epoch > r.last.Epoch {
		r.boundaries = append(r.boundaries, protocol.Boundary{Epoch: p.Epoch, First: p.Seq})
	}
	r.extendTo(p)
	if r.primary != nil {
		r.primary.onAppend(now)
	}
}

// OnAppendBatch is like [Replica.OnAppend] for a batch of records from one epoch, ending at p.
func (r *Replica) OnAppendBatch(p protocol.Position, now time.Time) {
	if p.Seq > r.last.Seq+1 {
		if p.Epoch > r.last.Epoch {
			r.OnAppend(protocol.Position{Epoch: p.Epoch, Seq: r.last.Seq + 1}, now)
		}
		r.extendTo(protocol.Position{Epoch: p.Epoch, Seq: p.Seq - 1})
	}
	r.OnAppend(p, now)
}

// extendTo advances the end of the journal to p. A standby may append only if its entire journal matches the primary's.
func (r *Replica) extendTo(p protocol.Position) {
	if r.phase == phaseStandby {
		assert(r.last.Seq == r.standby.matched, "appended %s but the histories diverge after %d", p, r.standby.matched)
		r.standby.matched = p.Seq
	}
	r.last = p
}

// OnSync records that the journal is durable up to seq, which may advance the commit seq.
func (r *Replica) OnSync(seq protocol.Seq, now time.Time) {
	assert(seq <= r.last.Seq, "synced %d beyond the end %s", seq, r.last)
	if r.primary != nil && seq > r.durable {
		r.primary.onSync(now)
	}
	r.durable = max(r.durable, seq)
	if r.primary != nil {
		r.primary.advanceCommit(now)
		return
	}
	r.advanceStandbyCommit()
}

// Tick handles expired timeouts. The caller must call it at [Replica.NextTick].
func (r *Replica) Tick(now time.Time) {
	if r.primary != nil {
		r.primary.tick(now)
	}
	r.lastTick = now
}

// waitTickInterval is a primary's tick interval while a timeout may expire soon.
const waitTickInterval = 10 * time.Millisecond

// NextTick returns when [Replica.Tick] must next be called, assuming that no effects are pending.
//
// In steady state a primary ticks only when the next read-index round is due. A wait that starts between ticks is
// therefore noticed within about KeepaliveInterval, well before AckTimeout.
func (r *Replica) NextTick() time.Time {
	switch p := r.primary; {
	case p == nil:
		return r.lastTick.Add(idleInterval)
	case p.isWaiting():
		return r.lastTick.Add(waitTickInterval)
	case p.isIdle(r.lastTick) && p.isRoundAcked():
		return r.lastTick.Add(idleInterval)
	default:
		latest := r.lastTick.Add(r.limits.SuspendThreshold / 2) // A longer gap could look like a suspension.
		nextRound := p.roundStartedAt.Add(r.limits.KeepaliveInterval)
		if nextRound.After(r.lastTick) && nextRound.Before(latest) {
			return nextRound
		}
		return latest
	}
}

// Effects drains and returns the pending effects in order. The slice is valid only until the next event.
func (r *Replica) Effects() []Effect {
	pending := r.effects
	r.effects = r.effects[:0]
	return pending
}

// HasEffects reports whether [Replica.Effects] would return anything.
func (r *Replica) HasEffects() bool { return len(r.effects) > 0 }

func (s *state) emit(e Effect) { s.effects = append(s.effects, e) }

func (s *state) log(u protocol.UUID, text string) {
	s.emit(Effect{Kind: EffectLog, Peer: u, Text: text})
}

// Primary returns the primary role, or nil if the replica is not the primary. The caller must not retain the result,
// because [Replica.ApplyConfig] can end the role.
func (r *Replica) Primary() *Primary { return r.primary }

// Commit returns the commit seq, which never decreases.
func (r *Replica) Commit() protocol.Seq { return r.commit }

// Committed returns the position of the latest record known to be committed.
func (r *Replica) Committed() protocol.Position {
	epoch, _ := protocol.EpochAt(r.boundaries, r.commit)
	return protocol.Position{Epoch: epoch, Seq: r.commit}
}

// Last returns the end of the journal, including records that are not yet durable.
func (r *Replica) Last() protocol.Position { return r.last }

// Durable returns the highest sequence number that is durable on this replica.
func (r *Replica) Durable() protocol.Seq { return r.durable }

// AcceptedEpoch returns the accepted epoch, which is the latest epoch that the replica has persisted.
func (r *Replica) AcceptedEpoch() protocol.Epoch { return r.accepted }

// MapConfig returns the latest applied configuration.
func (r *Replica) MapConfig() protocol.MapConfig { return r.config }

// Serving reports whether the replica is a primary whose epoch-start record is committed.
func (r *Replica) Serving() bool { return r.primary != nil && r.primary.serving }

// Unverified returns the value for [protocol.MapReport.Unverified].
func (r *Replica) Unverified() bool { return !r.verified }

// Role returns the current role, or [protocol.RoleNone] during a role change.
func (r *Replica) Role() protocol.Role {
	switch r.phase {
	case phasePrimary:
		return protocol.RolePrimary
	case phaseStandby:
		return protocol.RoleStandby
	case phaseNoRole, phaseChanging:
	}
	return protocol.RoleNone
}

// State returns the replica's state as shown by the APIs.
func (r *Replica) State() protocol.State {
	switch {
	case r.primary != nil && !r.primary.serving:
		return protocol.StateStarting
	case r.primary.IsQuiesced():
		return protocol.StateDraining
	case r.primary != nil && len(r.config.InSync) == 1:
		return protocol.StatePrimaryAlone
	case r.primary != nil:
		return protocol.StatePrimary
	case r.deposed && r.isAssigned():
		return protocol.StateFenced
	case r.config.Version == 0 || r.config.Primary.UUID == r.self.UUID:
		return protocol.StateStarting
	case r.config.IsAsync(r.self.UUID) && !r.config.IsInSync(r.self.UUID):
		return protocol.StateAsync
	case r.config.IsInMaintenance(r.self.UUID):
		return protocol.StateMaintenance
	case r.config.IsInSync(r.self.UUID):
		return protocol.StateStandby
	case r.config.IsMember(r.self.UUID):
		return protocol.StateCatchingUp
	}
	return protocol.StateSpare
}

// CanExit reports whether a stopping node has nothing left to hand over for this map, which is the case if the replica
// is not in sync or is the only in-sync replica.
func (r *Replica) CanExit() bool {
	return !r.config.IsInSync(r.self.UUID) || len(r.config.InSync) == 1
}

// assert panics if an invariant is violated, because continuing could lose data.
func assert(ok bool, format string, args ...any) {
	if !ok {
		panic("protocol invariant broken: " + fmt.Sprintf(format, args...))
	}
}
