// Package replication decides what one replica of a map may do: acknowledge a write, serve
// reads, follow a primary, take its place.
//
// [Replica] changes the role (replica.go) and follows a primary (standby.go). [Primary] commits a
// write when the whole view has it on disk and confirms reads (primary.go), and adds and
// removes standbys (insync.go).
package replication

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// ConnID numbers the replication connections of one process, from 1. Zero means none.
type ConnID uint64

// Config holds the time limits of a replica. They are constants in production;
// tests shorten them.
type Config struct {
	// AckTimeout is how long an acknowledgement or a confirm may take before the
	// standby is removed from the in-sync set.
	AckTimeout time.Duration
	// ReturnGrace is how long a standby may take to reconnect before it is removed.
	ReturnGrace time.Duration
	// EnterWithin bounds how long the commit seq waits for a standby that is entering
	// the view, before its addition is requested.
	EnterWithin time.Duration
	// EnterBytes is how close to the end of the journal a standby must be to enter the
	// view.
	EnterBytes int64
	// A standby is removed if the waits for it add up to more than SlowBudget within
	// SlowWindow. Only the part of a wait beyond SlowAfter counts.
	SlowAfter, SlowBudget, SlowWindow time.Duration
	// FastRate is how many bytes of journal a standby must acknowledge in a second for its waits not to count.
	FastRate float64
	// OutMin is how long a removed standby stays out. The time doubles with each
	// removal, up to OutMax, and starts again at OutMin after QuietAfter in sync.
	OutMin, OutMax, QuietAfter time.Duration
	// AskAgain is how often a request for another in-sync set is repeated while no new
	// configuration arrives.
	AskAgain time.Duration
	// ConfirmEvery is the time between confirm rounds when no reads start any.
	ConfirmEvery time.Duration
	// SleptAfter is the gap between two ticks that means that the process was
	// suspended. Answers may have arrived meanwhile and not been read yet, so no
	// standby is blamed for that time.
	SleptAfter time.Duration
	// SealFor is how long a sealed primary waits for its successor before it reopens.
	SealFor time.Duration
}

// DefaultConfig returns the limits for which the documented failover times hold.
func DefaultConfig() Config {
	return Config{
		AckTimeout: 500 * time.Millisecond, ReturnGrace: 50 * time.Millisecond,
		EnterWithin: 200 * time.Millisecond, EnterBytes: 1 << 20,
		SlowAfter: 50 * time.Millisecond, SlowBudget: time.Second, SlowWindow: 10 * time.Second, FastRate: 4 << 20,
		OutMin: time.Second, OutMax: time.Minute, QuietAfter: 5 * time.Minute,
		AskAgain: 100 * time.Millisecond, ConfirmEvery: 90 * time.Millisecond,
		SleptAfter: 200 * time.Millisecond, SealFor: 2 * time.Second,
	}
}

// Saved is the durable state of a replica when it starts.
type Saved struct {
	Accepted   protocol.Epoch      // the accepted epoch
	Last       protocol.Position   // the end of the journal, all of it on disk
	Commit     protocol.Seq        // the highest seq that is known to be committed
	Boundaries []protocol.Boundary // where each epoch begins in the journal
}

// EffectKind selects what the caller of the replica must do.
type EffectKind uint8

// The effects, in the order in which a change of role emits them.
const (
	// EffectEndRole ends the work of the present role, above all the incoming stream.
	// It is done only when nothing of the old role can write to the journal any more.
	EffectEndRole EffectKind = iota + 1
	// EffectPersistEpoch saves Effect.Epoch as the accepted epoch, durably.
	EffectPersistEpoch
	// EffectSettle calls [Replica.Settled] once the effects before it are done.
	EffectSettle
	// EffectBeginPrimary starts the work of a primary. The first record that it
	// appends must be the epoch-start of Effect.Epoch.
	EffectBeginPrimary
	// EffectBeginStandby starts the work of a standby of Effect.Peer.
	EffectBeginStandby
	// EffectServe reports that the epoch-start is committed. From now on requests may
	// be answered.
	EffectServe
	// EffectPropose sends Effect.Change to the monitors.
	EffectPropose
	// EffectDropPeer closes connection Effect.Conn.
	EffectDropPeer
	// EffectLog writes Effect.Text about Effect.Peer to the log.
	EffectLog
	// EffectSealed reports that everything up to Effect.Position is committed, so
	// Effect.Peer has it on disk. The monitor's request for the seal can be answered.
	EffectSealed
	// EffectReopen reports that a seal has ended without a successor. Requests are
	// evaluated and answered again.
	EffectReopen
)

// Effect is one action for the caller. Effects must be carried out in order.
type Effect struct {
	Kind     EffectKind
	Epoch    protocol.Epoch
	Peer     protocol.UUID
	Conn     ConnID
	Position protocol.Position
	Change   protocol.ChangeInSync
	Text     string
}

type phase uint8

const (
	phaseIdle phase = iota // no role: no primary to follow, and not the primary
	phaseChanging
	phaseStandby
	phasePrimary
)

// Replica is the state machine of one replica. It decides which role the replica has, and which
// records it accepts as a standby. It is not safe for concurrent use.
//
// Each method handles one event, as do those of its [Primary]. The resulting actions are collected
// in order; fetch them with [Replica.Effects]. The commit seq is read with [Replica.Commit].
type Replica struct {
	state

	phase   phase
	deposed bool // was primary in this boot, and has not followed another one yet
	primary *Primary
	follow  follow
}

// state is what a replica keeps from one role to the next.
type state struct {
	cfg   Config
	mapID protocol.MapID
	me    protocol.ReplicaBoot

	accepted   protocol.Epoch // on disk
	record     protocol.MapConfig
	last       protocol.Position
	durable    protocol.Seq
	commit     protocol.Seq
	boundaries []protocol.Boundary
	// places has the address of each replica's registered boot, as far as it is known
	// here. It is replaced, never changed.
	places map[protocol.UUID]protocol.Place

	lastTick time.Time
	out      []Effect
}

// New returns the state machine of a replica that has just started.
func New(cfg Config, mapID protocol.MapID, me protocol.ReplicaBoot, s Saved) *Replica {
	return &Replica{state: state{
		cfg: cfg, mapID: mapID, me: me,
		accepted: s.Accepted, last: s.Last, durable: s.Last.Seq, commit: s.Commit,
		boundaries: slices.Clone(s.Boundaries),
	}}
}

// Record handles a configuration, from a monitor or another node. It is taken only if
// its version is higher than the last one's and its epoch is not below the accepted
// epoch. So a late copy of an older configuration changes nothing. Impossible epochs
// and versions are refused too.
func (r *Replica) Record(rec protocol.MapConfig, now time.Time) (taken bool) {
	if rec.Map != r.mapID || rec.Version <= r.record.Version || rec.Epoch < r.accepted || rec.CheckPossible(now) != nil {
		return false
	}
	before := r.record
	r.record = rec
	switch {
	case r.phase == phaseChanging: // Settled uses the newest configuration
	case r.primary != nil && rec.Epoch == r.primary.epoch && rec.Primary == r.me:
		r.primary.reconfigured(before, now)
	case r.phase == phaseStandby && rec.Epoch == r.accepted && rec.Primary == before.Primary && r.belongs():
	default:
		r.beginChange()
	}
	return true
}

// belongs reports whether the configuration wants this replica to have a copy.
func (r *Replica) belongs() bool { return r.record.WantsCopy(r.me.UUID) }

// beginChange leaves the present role. Until Settled, all events of connections are
// refused, so that nothing of the old role has an effect on the new one.
func (r *Replica) beginChange() {
	if r.primary != nil {
		r.deposed = true
	}
	r.primary = nil
	r.follow = follow{}
	r.phase = phaseChanging
	r.emit(Effect{Kind: EffectEndRole})
	r.settle()
}

func (r *Replica) settle() {
	if r.record.Epoch > r.accepted {
		r.emit(Effect{Kind: EffectPersistEpoch, Epoch: r.record.Epoch})
	}
	r.emit(Effect{Kind: EffectSettle})
}

// Settled reports that the old role has ended, and which epoch is saved. It enters the
// role that the newest configuration assigns.
func (r *Replica) Settled(accepted protocol.Epoch, now time.Time) {
	assert(r.phase == phaseChanging, "settled outside of a change")
	assert(accepted >= r.accepted, "the accepted epoch went back")
	assert(r.durable == r.last.Seq, "a role ended with an unsynced tail")
	r.accepted = accepted
	switch {
	case accepted < r.record.Epoch: // a newer configuration arrived meanwhile
		r.settle()
	case r.record.Primary == r.me && r.last.Epoch < r.record.Epoch:
		r.beginPrimary(now)
	case r.record.Primary.UUID != r.me.UUID && r.record.Epoch > 0 && r.belongs():
		r.phase = phaseStandby
		r.emit(Effect{Kind: EffectBeginStandby, Peer: r.record.Primary.UUID})
	default:
		r.phase = phaseIdle
	}
}

// Registered sets the address of each replica's registered boot. The caller must not
// change the map afterwards.
func (r *Replica) Registered(places map[protocol.UUID]protocol.Place) { r.places = places }

// Appended reports that a record was written to the journal. It need not be on disk
// yet.
func (r *Replica) Appended(p protocol.Position, now time.Time) {
	assert(p.Seq == r.last.Seq+1, "appended %s after %s", p, r.last)
	assert(p.Epoch >= r.last.Epoch, "appended %s after %s", p, r.last)
	if p.Epoch > r.last.Epoch {
		r.boundaries = append(r.boundaries, protocol.Boundary{Epoch: p.Epoch, First: p.Seq})
	}
	r.grow(p)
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
		r.grow(protocol.Position{Epoch: p.Epoch, Seq: p.Seq - 1})
	}
	r.Appended(p, now)
}

// grow moves the end of the journal. A standby may append only where its journal equals
// the primary's.
func (r *Replica) grow(p protocol.Position) {
	if r.phase == phaseStandby {
		assert(r.last.Seq == r.follow.matched, "appended %s where the histories part after %d", p, r.follow.matched)
		r.follow.matched = p.Seq
	}
	r.last = p
}

// Synced reports that the journal is on disk up to seq.
func (r *Replica) Synced(seq protocol.Seq, now time.Time) {
	assert(seq <= r.last.Seq, "synced %d beyond the end %s", seq, r.last)
	r.durable = max(r.durable, seq)
	if r.primary != nil {
		r.primary.advance(now)
		return
	}
	r.raiseStandbyCommit()
}

// Tick handles the passing of time. The caller calls it at [Replica.NextTick].
func (r *Replica) Tick(now time.Time) {
	if r.primary != nil {
		r.primary.tick(now)
	}
	r.lastTick = now
}

// tickPause is the pause between two ticks of a primary that waits for a standby.
const tickPause = 10 * time.Millisecond

// NextTick returns when [Replica.Tick] must be called next if no effect is pending. A
// primary that has waited for a standby for longer than usual ticks every 10 ms.
// Otherwise the next tick is due with the next confirm. A shorter pause would change
// nothing: all limits for waits that begin unnoticed are longer than ConfirmEvery.
func (r *Replica) NextTick() time.Time {
	switch g := r.primary; {
	case g == nil:
		return r.lastTick.Add(restFor)
	case g.isWaiting():
		return r.lastTick.Add(tickPause)
	case g.isResting(r.lastTick) && g.isAnswered():
		return r.lastTick.Add(restFor)
	default:
		next := r.lastTick.Add(r.cfg.SleptAfter / 2)
		if confirm := g.confirmAt.Add(r.cfg.ConfirmEvery); confirm.After(r.lastTick) && confirm.Before(next) {
			return confirm
		}
		return next
	}
}

// Effects returns the pending actions in order, and clears them. The slice is valid
// until the next event.
func (r *Replica) Effects() []Effect {
	out := r.out
	r.out = r.out[:0]
	return out
}

// Pending reports whether [Replica.Effects] would return anything.
func (r *Replica) Pending() bool { return len(r.out) > 0 }

func (s *state) emit(e Effect) { s.out = append(s.out, e) }

func (s *state) log(u protocol.UUID, text string) {
	s.emit(Effect{Kind: EffectLog, Peer: u, Text: text})
}

// Primary returns the role of the primary, or nil in another role. The caller must not keep it:
// [Replica.Record] can end the role.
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

// Accepted returns the accepted epoch.
func (r *Replica) Accepted() protocol.Epoch { return r.accepted }

// MapConfig returns the newest configuration that the replica has taken.
func (r *Replica) MapConfig() protocol.MapConfig { return r.record }

// Boundaries returns where each epoch begins in the journal.
func (r *Replica) Boundaries() []protocol.Boundary { return slices.Clone(r.boundaries) }

// Serving reports whether this is a primary whose epoch-start is committed.
func (r *Replica) Serving() bool { return r.primary != nil && r.primary.serving }

// Role returns the present role.
func (r *Replica) Role() protocol.Role {
	switch r.phase {
	case phasePrimary:
		return protocol.RolePrimary
	case phaseStandby:
		return protocol.RoleStandby
	case phaseIdle, phaseChanging:
	}
	return protocol.RoleNone
}

// State returns the replica's condition, as the APIs show it.
func (r *Replica) State() protocol.State {
	switch {
	case r.primary != nil && !r.primary.serving:
		return protocol.StateStarting
	case r.primary.Sealed():
		return protocol.StateDraining
	case r.primary != nil && len(r.record.InSync) == 1:
		return protocol.StatePrimaryAlone
	case r.primary != nil:
		return protocol.StatePrimary
	case r.deposed && r.belongs():
		return protocol.StateFenced
	case r.record.Version == 0 || r.record.Primary.UUID == r.me.UUID:
		return protocol.StateStarting
	case r.record.IsFollower(r.me.UUID) && !r.record.IsInSync(r.me.UUID):
		return protocol.StateFollower
	case r.record.IsHeldOut(r.me.UUID):
		return protocol.StateMaintenance
	case r.record.IsInSync(r.me.UUID):
		return protocol.StateStandby
	case r.record.IsMember(r.me.UUID):
		return protocol.StateCatchingUp
	}
	return protocol.StateSpare
}

// MayExit reports whether a stopping node has no role left to hand over. That is so if
// it is not in the in-sync set, if no other replica is, or if it never joined.
func (r *Replica) MayExit() bool {
	return !r.record.IsInSync(r.me.UUID) || len(r.record.InSync) == 1
}

// assert stops the process if an invariant is broken, because going on could lose data.
func assert(ok bool, format string, args ...any) {
	if !ok {
		panic("protocol invariant broken: " + fmt.Sprintf(format, args...))
	}
}
