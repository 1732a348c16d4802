package vip

import (
	"time"

	"understudy.example/pkg/protocol"
)

const (
	// lifetime is how long the kernel keeps the address after it was set.
	lifetime = 2 * time.Second
	// renewInterval is the time between two confirm rounds, each of which renews the address.
	renewInterval = 500 * time.Millisecond
	// maxResponseAge is how long an answer counts, from when its question was sent. A process that was frozen must
	// not act on what it learned before.
	maxResponseAge = time.Second

	// announceWindow is how long after taking the address each renewal is announced. The kernel of a frozen or
	// killed holder still answers for the address, and would win clients back after a single announcement.
	announceWindow = 5 * time.Second
	// announceInterval is the time between later announcements. They are for clients that were cut off meanwhile.
	announceInterval = 10 * time.Second

	// drainTimeout is how long open requests have to finish before the address is removed.
	drainTimeout = 2 * time.Second
	// minDrainDelay is the shortest drain. A connection whose first packet was just answered needs that long to
	// become visible.
	minDrainDelay = 20 * time.Millisecond
	// awaitTimeout bounds the wait for the old holder. It is longer than that holder's drain.
	awaitTimeout = drainTimeout + time.Second
)

// Claim is what another node says about the address. Of the claims of several nodes, the highest counts.
type Claim uint8

// The claims, from the lowest to the highest.
const (
	ClaimNone    Claim = iota // the node neither has the address nor waits for it
	ClaimMoving               // the node waits for the address, or is releasing it
	ClaimUnknown              // the node could have the address, and does not answer
	ClaimHeld                 // the node has the address
)

// facts are the input of a decision.
type facts struct {
	// epoch is the epoch in which this node is the primary. It is 0 if the node is no primary, or is leaving.
	epoch protocol.Epoch
	// The newest answered confirm round was asked for in confirmedEpoch, at the time confirmedAt.
	confirmedEpoch protocol.Epoch
	confirmedAt    time.Time
	// claim is the highest claim of the other nodes. They were asked for it at the time queriedAt.
	claim     Claim
	queriedAt time.Time
	// drained is true if the address is being released, and no connection to it is left.
	drained bool
}

// isConfirmed reports whether a recent confirm round shows that this node is the primary in its present epoch.
func (f facts) isConfirmed(now time.Time) bool {
	return f.epoch != 0 && f.confirmedEpoch == f.epoch && now.Sub(f.confirmedAt) < maxResponseAge
}

// effects are the output of a decision. They are carried out in the order of the fields.
type effects struct {
	admit    bool // accept new connections
	reject   bool // ignore new connections
	set      bool // add the address, or renew its lifetime
	announce bool // make the other machines send to this one
	remove   bool // close the open connections, and remove the address
}

// state decides when this node has the virtual address. The zero state does not have it.
//
// The address should be on the primary's machine and on no other. The obvious way is to add it at a promotion and to
// remove it at a demotion. That fails twice. A primary that is frozen, killed or cut off never removes the address.
// And in a planned move, the new primary would take it while the old one still has requests to answer on it. So:
//
//   - The address is a lease. The kernel removes it after its lifetime. A holder renews it only after a recent
//     confirm round, which a primary that has been replaced cannot complete.
//   - A new primary waits until the other nodes say that they do not have the address. The wait is bounded,
//     because an old holder may not answer, and its address expires anyway.
//
// The phases follow each other in a ring:
//
//	absent    -> awaited    this node is the primary, and a confirm round was answered
//	awaited   -> held       no other node claims the address, or awaitTimeout has passed
//	held      -> releasing  the epoch has ended; new connections are ignored from here on
//	releasing -> absent     the connections have ended, drainTimeout has passed, or another node holds the address
//
// If the epoch ends while the address is awaited, the state returns to absent.
//
// After a failure, two machines can have the address until the old one's lifetime ends. Announcements draw the
// clients to the new one. The overlap does not endanger data, because the replicas check every request themselves.
//
// The state has no clock, network or lock. [Holder] calls step from one goroutine, and carries out the effects. See
// "A read at the primary" in pkg/protocol/DESIGN.md for the confirm round.
type state struct {
	phase protocol.AddressState
	epoch protocol.Epoch // the epoch in which the address is awaited or held
	// since is when the phase began. While the address is held, it is when the address was last set anew, not renewed.
	since       time.Time
	setAt       time.Time // when the lifetime last began; zero if the address was never set, or that failed
	usedRound   time.Time // facts.confirmedAt of the round that allowed the last renewal
	announcedAt time.Time
}

// step moves the state on, and returns what is to be done now.
func (s *state) step(f facts, now time.Time) effects {
	switch s.phase {
	case protocol.AddressAbsent:
		if f.isConfirmed(now) {
			*s = state{phase: protocol.AddressAwaited, epoch: f.epoch, since: now}
		}
	case protocol.AddressAwaited:
		return s.await(f, now)
	case protocol.AddressHeld:
		return s.hold(f, now)
	case protocol.AddressReleasing:
		return s.release(f, now)
	}
	return effects{}
}

// await takes the address once no other node claims it. Only a question that was sent after the confirm round counts.
// By then the other nodes have left their epochs, so they cannot take the address after their answer.
func (s *state) await(f facts, now time.Time) effects {
	free := f.claim == ClaimNone && !f.queriedAt.Before(s.since)
	switch {
	case f.epoch != s.epoch:
		*s = state{}
	case f.isConfirmed(now) && (free || now.Sub(s.since) >= awaitTimeout):
		s.phase = protocol.AddressHeld
		e := s.hold(f, now)
		e.admit = true
		return e
	}
	return effects{}
}

// hold renews the address once for each confirm round. If the address expires, the phase and the connections stay.
// The connections go on when rounds are answered again.
func (s *state) hold(f facts, now time.Time) effects {
	if f.epoch != s.epoch {
		s.phase, s.since = protocol.AddressReleasing, now
		return effects{reject: true}
	}
	if !f.isConfirmed(now) || !f.confirmedAt.After(s.usedRound) {
		return effects{}
	}
	if !s.isLive(now) {
		s.since = now // the address is new here or has expired, so the announcements begin again
	}
	s.setAt, s.usedRound = now, f.confirmedAt
	announce := now.Sub(s.since) <= announceWindow || now.Sub(s.announcedAt) >= announceInterval
	if announce {
		s.announcedAt = now
	}
	return effects{set: true, announce: announce}
}

// release keeps the address while open requests finish, and then removes it. This node can no longer get a confirm
// round. So it renews the address only while a recent answer shows that no other node has taken it.
func (s *state) release(f facts, now time.Time) effects {
	elapsed := now.Sub(s.since)
	responded := !f.queriedAt.Before(s.since) // an answer from before the release says nothing about the next holder
	drainEnded := (f.drained && elapsed >= minDrainDelay) || elapsed >= drainTimeout
	takenOver := responded && f.claim == ClaimHeld
	stillFree := responded && f.claim < ClaimUnknown && now.Sub(f.queriedAt) < maxResponseAge
	switch {
	case drainEnded, takenOver, !s.isLive(now):
		*s = state{}
		return effects{remove: true}
	case stillFree && now.Sub(s.setAt) >= renewInterval:
		s.setAt = now
		return effects{set: true}
	}
	return effects{}
}

// isLive reports whether the address was set and has not expired.
func (s *state) isLive(now time.Time) bool { return now.Sub(s.setAt) < lifetime }

// isMoving reports whether the next decision depends on the claims of the other nodes.
func (s *state) isMoving() bool {
	return s.phase == protocol.AddressAwaited || s.phase == protocol.AddressReleasing
}

// reportedPhase returns the phase that other nodes and operators see. A held address that has expired is reported as
// awaited, because the machine does not have it.
func (s *state) reportedPhase(now time.Time) protocol.AddressState {
	if s.phase == protocol.AddressHeld && !s.isLive(now) {
		return protocol.AddressAwaited
	}
	return s.phase
}
