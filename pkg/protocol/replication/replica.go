// Package replication decides what one replica of a map may do: acknowledge a write, answer a read, follow a
// primary, or become the primary. It does no I/O and reads no clock. Its caller, appnode/internal/replica, reports
// events and carries out the resulting effects.
//
// Read ../DESIGN.md first, and then the files in this order:
//   - replica.go: [Replica] takes configurations and changes its role.
//   - primary.go: [Primary] commits writes and confirms reads.
//   - insync.go: the primary adds standbys to the in-sync set and removes them. peer.go has what it knows of them.
//   - standby.go: a standby compares its journal with the primary's, and follows.
//   - seal.go: the primary pauses for a switchover.
//   - release.go: a [StrayReplica] finds out whether its copy may be deleted.
package replication

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// ConnID identifies a replication connection of a replica. The caller gives each new connection a higher one,
// from 1. Zero means none.
type ConnID uint64

// Limits holds the time limits of a replica. They decide when something happens, never whether it is safe. They are
// constants in production, and only tests change them.
type Limits struct {
	// AckTimeout is how long a standby may take to acknowledge a record or to answer a confirm. Then the primary
	// requests its removal from the in-sync set. A standby that enters the view has the same time to catch up.
	AckTimeout time.Duration
	// ReconnectTimeout is how long a standby may take to reconnect before its removal is requested.
	ReconnectTimeout time.Duration

	// EnterBytes is how close to the end of the journal a standby must be to enter the view.
	EnterBytes int64

	// MinBackoff is how long a removed standby stays out of the view. The time doubles with each removal, up to
	// MaxBackoff. It begins at MinBackoff again if the standby was in sync for BackoffResetDelay.
	MinBackoff, MaxBackoff, BackoffResetDelay time.Duration

	// RequestInterval is the time after which a request for another in-sync set is repeated, unless a newer
	// configuration has arrived.
	RequestInterval time.Duration
	// ConfirmInterval is the time between two confirm rounds while no read begins one.
	ConfirmInterval time.Duration
	// OverlapDelay and MaxRounds limit how read-index rounds overlap. See [Limits.NextRound].
	OverlapDelay time.Duration
	MaxRounds    int
	// SuspendThreshold is the gap between two ticks above which the process counts as having been suspended.
	// Answers may have arrived meanwhile and not been read yet, so that time does not count against a standby.
	SuspendThreshold time.Duration
	// QuiesceTimeout is how long a sealed primary waits for its successor before it reopens.
	QuiesceTimeout time.Duration
}

// DefaultLimits returns the limits for which the documented failover times hold.
func DefaultLimits() Limits {
	return Limits{
		AckTimeout:        500 * time.Millisecond,
		ReconnectTimeout:  50 * time.Millisecond,
		EnterBytes:        1 << 20,
		MinBackoff:        time.Second,
		MaxBackoff:        time.Minute,
		BackoffResetDelay: 5 * time.Minute,
		RequestInterval:   100 * time.Millisecond,
		ConfirmInterval:   90 * time.Millisecond,
		OverlapDelay:      2 * time.Millisecond,
		MaxRounds:         64,
		SuspendThreshold:  200 * time.Millisecond,
		QuiesceTimeout:    2 * time.Second,
	}
}

// fastLinkExpiry is how long a round that took less than OverlapDelay prevents rounds from overlapping.
const fastLinkExpiry = time.Second

// NextRound returns when the next read-index round may start, while inFlight rounds are unconfirmed. It returns false
// if one of them must end first. The latest round started at startedAt, and fastAt is when a round last completed
// within OverlapDelay.
//
// A recent fast round shows that slow ones are waiting for a CPU and not for the link, and more rounds would only add
// load. The delay grows with inFlight, so that on a slow link the rounds are spread over the whole round trip. With a
// fixed delay they would reach MaxRounds early, and later reads would wait for the first response.
func (l Limits) NextRound(inFlight int, startedAt, fastAt time.Time) (time.Time, bool) {
	if inFlight == 0 {
		return time.Time{}, true
	}
	delay := l.OverlapDelay + l.OverlapDelay*time.Duration(inFlight)/8
	return later(startedAt.Add(delay), fastAt.Add(fastLinkExpiry)), inFlight < l.MaxRounds
}

// Saved is what a replica finds on its disk when it starts.
type Saved struct {
	Accepted   protocol.Epoch      // the newest epoch in which it was primary or standby
	Last       protocol.Position   // the end of the journal, all of it on disk
	Commit     protocol.Seq        // the highest seq that is known to be committed
	Boundaries []protocol.Boundary // where each epoch begins in the journal
}

// EffectKind selects what the caller of the replica must do.
type EffectKind uint8

// These are the kinds of effects. A change of role emits the first ones in this order.
const (
	// EffectEndRole stops the work of the present role, above all the incoming stream. It is done only when the
	// old role cannot write to the journal any more, and the whole journal is on disk.
	EffectEndRole EffectKind = iota + 1
	// EffectPersistEpoch saves Effect.Epoch on disk as the accepted epoch.
	EffectPersistEpoch
	// EffectSettle calls [Replica.Settled] once the effects before it are done.
	EffectSettle
	// EffectBeginPrimary starts the work of a primary. The first record that it appends must be the epoch-start
	// of Effect.Epoch.
	EffectBeginPrimary
	// EffectBeginStandby starts the work of a standby. Effect.Peer is its primary.
	EffectBeginStandby
	// EffectServe reports that the epoch-start is committed. From now on requests may be answered.
	EffectServe
	// EffectPropose sends Effect.Change to the monitors. It may be lost: the primary repeats it.
	EffectPropose
	// EffectDropPeer closes the connection Effect.Conn.
	EffectDropPeer
	// EffectLog writes Effect.Text about Effect.Peer to the log.
	EffectLog
	// EffectQuiesced reports that everything up to Effect.Position is committed, so the successor Effect.Peer has
	// it on disk. The monitor's request for the seal can be answered.
	EffectQuiesced
	// EffectReopen reports that a seal has ended without a successor. Requests are evaluated and answered again.
	EffectReopen
)

// Effect is one action for the caller. Its kind says which other fields are set. Effects must be carried out in order.
type Effect struct {
	Kind     EffectKind
	Epoch    protocol.Epoch
	Peer     protocol.UUID
	Conn     ConnID
	Position protocol.Position
	Change   protocol.ChangeInSync
	Text     string
}

// phase is the role of a replica, or the change from one role to the next.
type phase uint8

const (
	phaseNoRole   phase = iota // it is not the primary, and has none to follow
	phaseChanging              // the old role is ending, and Settled will begin the next
	phaseStandby
	phasePrimary
)

// Replica is the state machine of one replica. It decides which role the replica has, and keeps track of the
// journal: where it ends, how much of it is on disk, and how much is committed.
//
// The problem: configurations arrive from monitors and from other nodes, late, twice or out of order. When one
// arrives, the caller's goroutines are still busy in the old role: they append records, sync, and acknowledge.
//
// The invariant: a replica acts in one epoch at a time, and never returns to an earlier one, not even after a crash.
// That is what stops a replaced primary. It needs an answer from its successor for every write and read, and the
// successor has left its epoch for good. So a role changes in three steps:
//  1. [Replica.TakeConfig] takes a configuration that assigns another role or epoch. The old role ends at once in this
//     state machine, which refuses the messages of all connections from now on.
//  2. The caller stops the old role's goroutines, syncs the journal, and saves the new epoch on disk.
//  3. The caller calls [Replica.Settled]. Only now the new role begins, by the configuration that is newest then.
//
// Changing the role in one step would fail. A goroutine of the old role could append a record after the new role
// has read the end of the journal. A standby could report records in its handshake that a power cut takes away.
// And after a crash the replica would not know of the new epoch, and could follow the replaced primary again.
// See DESIGN.md, sections 3 and 6.
//
// A Replica has no lock and no goroutine. The caller must serialize all calls, including those of its [Primary].
// Each call handles one event, and queues what the caller must do. The caller fetches that with [Replica.Effects],
// and can carry out a copy without holding its lock. A call that breaks an invariant panics.
type Replica struct {
	state

	phase    phase
	verified bool         // it has been a primary since it started, or has caught up with one
	deposed  bool         // it was the primary in this boot, and no other primary has accepted it since
	primary  *Primary     // nil except in phasePrimary
	standby  standbyState // zero except in phaseStandby
}

// state is what a replica keeps from one role to the next. A Replica shares it with its Primary.
type state struct {
	limits Limits
	mapID  protocol.MapID
	me     protocol.ReplicaIncarnation

	accepted protocol.Epoch     // the accepted epoch, as it is saved on disk
	config   protocol.MapConfig // the newest configuration that was taken
	// registered has the registered boot of each replica and its address, as far as this node knows. The map is
	// replaced, never modified.
	registered map[protocol.UUID]protocol.IncarnationAddress

	last       protocol.Position   // the end of the journal
	durable    protocol.Seq        // the journal is on disk up to here
	commit     protocol.Seq        // the journal is known to be committed up to here
	boundaries []protocol.Boundary // where each epoch begins in the journal

	lastTick time.Time
	effects  []Effect // the effects that the caller has not fetched yet
}

// New returns the state machine of a replica that has just started. It has no role until it takes a configuration.
func New(limits Limits, mapID protocol.MapID, me protocol.ReplicaIncarnation, saved Saved) *Replica {
	return &Replica{state: state{
		limits:     limits,
		mapID:      mapID,
		me:         me,
		accepted:   saved.Accepted,
		last:       saved.Last,
		durable:    saved.Last.Seq,
		commit:     saved.Commit,
		boundaries: slices.Clone(saved.Boundaries),
	}}
}

// TakeConfig handles a configuration from a monitor or another node, and reports whether the replica has taken it.
// The version must be higher than the last one's, and the epoch must not be below the accepted epoch. So a late
// copy of an older configuration changes nothing. Impossible epochs and versions are refused too.
func (r *Replica) TakeConfig(config protocol.MapConfig, now time.Time) (taken bool) {
	isOld := config.Version <= r.config.Version || config.Epoch < r.accepted
	if config.Map != r.mapID || isOld || config.CheckPossible(now) != nil {
		return false
	}
	before := r.config
	r.config = config
	switch {
	case r.phase == phaseChanging:
		// Settled will use the newest configuration.
	case r.primary != nil && config.Epoch == r.primary.epoch && config.Primary == r.me:
		r.primary.reconfigured(before, now)
	case r.phase == phaseStandby && config.Epoch == r.accepted && config.Primary == before.Primary && r.isWanted():
		// The standby goes on following the same primary.
	default:
		r.beginChange()
	}
	return true
}

// isWanted reports whether the configuration wants this replica to have a copy.
func (r *Replica) isWanted() bool { return r.config.WantsReplica(r.me.UUID) }

// beginChange leaves the present role. Until Settled, the messages of all connections are refused, so that nothing
// of the old role has an effect on the new one.
func (r *Replica) beginChange() {
	if r.primary != nil {
		r.deposed = true
	}
	r.primary = nil
	r.standby = standbyState{}
	r.phase = phaseChanging
	r.emit(Effect{Kind: EffectEndRole})
	r.requestSettle()
}

// requestSettle has the caller save the configuration's epoch if that is new, and then call Settled.
func (r *Replica) requestSettle() {
	if r.config.Epoch > r.accepted {
		r.emit(Effect{Kind: EffectPersistEpoch, Epoch: r.config.Epoch})
	}
	r.emit(Effect{Kind: EffectSettle})
}

// Settled carries out [EffectSettle]: the old role has ended, and accepted is the epoch on disk. The replica enters
// the role that the newest configuration assigns.
func (r *Replica) Settled(accepted protocol.Epoch, now time.Time) {
	assert(r.phase == phaseChanging, "Settled called outside a role change")
	assert(accepted >= r.accepted, "the accepted epoch decreased")
	assert(r.durable == r.last.Seq, "a role ended with an unsynced tail")
	r.accepted = accepted
	switch {
	case accepted < r.config.Epoch:
		// A newer configuration has arrived meanwhile, or the epoch could not be saved.
		r.requestSettle()
	case r.config.Primary == r.me && r.last.Epoch < r.config.Epoch:
		// Only the boot that was promoted begins the epoch, and only once. After a crash the journal may lack
		// records that standbys have, and another boot would write different ones at the same positions.
		r.beginPrimary(now)
	case r.config.Primary.UUID != r.me.UUID && r.config.Epoch > 0 && r.isWanted():
		r.phase = phaseStandby
		r.emit(Effect{Kind: EffectBeginStandby, Peer: r.config.Primary.UUID})
	default:
		r.phase = phaseNoRole
	}
}

// SetRegistered sets the boot and the address that the registry has for each replica. A primary checks handshakes
// against them. The caller must not modify the map afterwards.
func (r *Replica) SetRegistered(incarnations map[protocol.UUID]protocol.IncarnationAddress) {
	r.registered = incarnations
}

// Appended reports that the next record was written to the journal, at position p. It need not be on disk yet.
func (r *Replica) Appended(p protocol.Position, now time.Time) {
	assert(p.Seq == r.last.Seq+1, "appended %s after %s", p, r.last)
	assert(p.Epoch >= r.last.Epoch, "appended %s after %s", p, r.last)
	if p.Epoch > r.last.Epoch {
		r.boundaries = append(r.boundaries, protocol.Boundary{Epoch: p.Epoch, First: p.Seq})
	}
	r.extendTo(p)
	if r.primary != nil {
		r.primary.appended(now)
	}
}

// AppendedTo is [Replica.Appended] for several records of one epoch, the last one at p.
func (r *Replica) AppendedTo(p protocol.Position, now time.Time) {
	if p.Seq > r.last.Seq+1 {
		if p.Epoch > r.last.Epoch {
			r.Appended(protocol.Position{Epoch: p.Epoch, Seq: r.last.Seq + 1}, now)
		}
		r.extendTo(protocol.Position{Epoch: p.Epoch, Seq: p.Seq - 1})
	}
	r.Appended(p, now)
}

// extendTo moves the end of the journal to p. A standby may append only while its whole journal equals the primary's.
func (r *Replica) extendTo(p protocol.Position) {
	if r.phase == phaseStandby {
		assert(r.last.Seq == r.standby.matched, "appended %s but the histories diverge after %d", p, r.standby.matched)
		r.standby.matched = p.Seq
	}
	r.last = p
}

// Synced reports that the journal is on disk up to seq. That may raise the commit seq.
func (r *Replica) Synced(seq protocol.Seq, now time.Time) {
	assert(seq <= r.last.Seq, "synced %d beyond the end %s", seq, r.last)
	if r.primary != nil && seq > r.durable {
		r.primary.synced(now)
	}
	r.durable = max(r.durable, seq)
	if r.primary != nil {
		r.primary.advanceCommit(now)
		return
	}
	r.raiseStandbyCommit()
}

// Tick handles the timeouts that have expired. The caller must call it at [Replica.NextTick].
func (r *Replica) Tick(now time.Time) {
	if r.primary != nil {
		r.primary.tick(now)
	}
	r.lastTick = now
}

// waitTickInterval is the time between two ticks of a primary that waits for something that may soon time out.
const waitTickInterval = 10 * time.Millisecond

// NextTick returns when [Replica.Tick] must be called next, if no effect is pending.
//
// A primary without unusual waits ticks only when the next confirm round is due. A wait that begins between two
// ticks is therefore noticed within about ConfirmInterval, which is well before AckTimeout.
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
		nextRound := p.roundBeganAt.Add(r.limits.ConfirmInterval)
		if nextRound.After(r.lastTick) && nextRound.Before(latest) {
			return nextRound
		}
		return latest
	}
}

// Effects returns the pending effects in order, and clears them. The next event overwrites the slice.
func (r *Replica) Effects() []Effect {
	pending := r.effects
	r.effects = r.effects[:0]
	return pending
}

// Pending reports whether [Replica.Effects] would return anything.
func (r *Replica) Pending() bool { return len(r.effects) > 0 }

func (s *state) emit(e Effect) { s.effects = append(s.effects, e) }

func (s *state) log(u protocol.UUID, text string) {
	s.emit(Effect{Kind: EffectLog, Peer: u, Text: text})
}

// Primary returns the role of the primary, or nil in another role. The caller must not keep the result, because
// [Replica.TakeConfig] can end the role.
func (r *Replica) Primary() *Primary { return r.primary }

// Commit returns the commit seq. It never goes back.
func (r *Replica) Commit() protocol.Seq { return r.commit }

// Committed returns the position of the newest record that is known to be committed.
func (r *Replica) Committed() protocol.Position {
	return protocol.Position{Epoch: EpochAt(r.boundaries, r.commit), Seq: r.commit}
}

// Last returns the end of the journal, including records that are not on disk yet.
func (r *Replica) Last() protocol.Position { return r.last }

// Durable returns the highest seq on this replica's disk.
func (r *Replica) Durable() protocol.Seq { return r.durable }

// Accepted returns the accepted epoch: the newest one that the replica has saved on disk.
func (r *Replica) Accepted() protocol.Epoch { return r.accepted }

// MapConfig returns the newest configuration that the replica has taken.
func (r *Replica) MapConfig() protocol.MapConfig { return r.config }

// Serving reports whether this is a primary whose epoch-start is committed.
func (r *Replica) Serving() bool { return r.primary != nil && r.primary.serving }

// Unverified returns the value for [protocol.MapReport.Unverified].
func (r *Replica) Unverified() bool { return !r.verified }

// Role returns the present role. It is [protocol.RoleNone] during a change.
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

// State returns the replica's condition, as the APIs show it.
func (r *Replica) State() protocol.State {
	switch {
	case r.primary != nil && !r.primary.serving:
		return protocol.StateStarting
	case r.primary.Quiesced():
		return protocol.StateDraining
	case r.primary != nil && len(r.config.InSync) == 1:
		return protocol.StatePrimaryAlone
	case r.primary != nil:
		return protocol.StatePrimary
	case r.deposed && r.isWanted():
		return protocol.StateFenced
	case r.config.Version == 0 || r.config.Primary.UUID == r.me.UUID:
		return protocol.StateStarting
	case r.config.IsAsync(r.me.UUID) && !r.config.IsInSync(r.me.UUID):
		return protocol.StateAsync
	case r.config.IsInMaintenance(r.me.UUID):
		return protocol.StateMaintenance
	case r.config.IsInSync(r.me.UUID):
		return protocol.StateStandby
	case r.config.IsMember(r.me.UUID):
		return protocol.StateCatchingUp
	}
	return protocol.StateSpare
}

// MayExit reports whether a stopping node has nothing left to hand over in this map. That is so if the replica is
// not in the in-sync set, or if no other replica is.
func (r *Replica) MayExit() bool {
	return !r.config.IsInSync(r.me.UUID) || len(r.config.InSync) == 1
}

// assert panics if an invariant is broken, because going on could lose data.
func assert(ok bool, format string, args ...any) {
	if !ok {
		panic("protocol invariant broken: " + fmt.Sprintf(format, args...))
	}
}
