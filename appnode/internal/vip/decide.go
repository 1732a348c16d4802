package vip

import (
	"time"

	"understudy.example/pkg/protocol"
)

const (
	// lifetime is how long the kernel retains the VIP after it is set.
	lifetime = 2 * time.Second
	// renewInterval is the interval between read-index rounds, each of which renews the VIP.
	renewInterval = 500 * time.Millisecond
	// maxResponseAge is how long a response remains valid, measured from when its request was sent. It prevents a
	// process from acting on stale information after a pause.
	maxResponseAge = time.Second

	// announceWindow is the period after acquiring the VIP during which every renewal is announced. The kernel of a
	// frozen or killed holder still responds for the address, and would win clients back after a single announcement.
	announceWindow = 5 * time.Second
	// announceInterval is the interval between later announcements, which reach clients that were partitioned earlier.
	announceInterval = 10 * time.Second

	// drainTimeout is how long in-flight requests have to finish before the VIP is removed.
	drainTimeout = 2 * time.Second
	// minDrainDelay is the minimum drain duration. It gives a connection in mid-handshake time to become visible.
	minDrainDelay = 20 * time.Millisecond
	// handoffTimeout bounds the wait for the previous holder. It exceeds that holder's drain timeout.
	handoffTimeout = drainTimeout + time.Second
)

// Claim is a peer's reported interest in the VIP. When several peers report, the highest claim applies.
type Claim uint8

// The claims, in ascending order.
const (
	ClaimNone    Claim = iota // the peer neither holds nor awaits the VIP
	ClaimPending              // the peer is awaiting or releasing the VIP
	ClaimUnknown              // the peer may hold the VIP but is unresponsive
	ClaimOwned                // the peer holds the VIP
)

// inputs holds the observations passed to [state.step].
type inputs struct {
	// epoch is the epoch in which this node is the primary, or 0 if it is not the primary or is leaving.
	epoch protocol.Epoch
	// confirmedEpoch and confirmedAt are the epoch and start time of the latest successful read-index round.
	confirmedEpoch protocol.Epoch
	confirmedAt    time.Time
	// claim is the highest claim among the peers, which were queried at queriedAt.
	claim     Claim
	queriedAt time.Time
	// drained is set if the VIP is being released and has no remaining connections.
	drained bool
}

// isConfirmed reports whether a recent read-index round confirmed this node as the primary of its current epoch.
func (i inputs) isConfirmed(now time.Time) bool {
	return i.epoch != 0 && i.confirmedEpoch == i.epoch && now.Sub(i.confirmedAt) < maxResponseAge
}

// effects is the output of [state.step]. The effects are applied in field order.
type effects struct {
	admit    bool // accept new connections
	reject   bool // ignore new connections
	set      bool // add the VIP or renew its lifetime
	announce bool // update the neighbors' caches to point to this machine
	remove   bool // close open connections and remove the VIP
}

// state is the state machine that decides when this node holds the VIP. The zero value does not hold it.
//
// The VIP should be assigned only to the primary's machine. Adding it on promotion and removing it on demotion fails in
// two ways: a frozen, killed or partitioned primary never removes it, and in a switchover the new primary would take it
// while the old one is still serving requests on it. Instead:
//
//   - The VIP is a lease, which the kernel expires after its lifetime. The holder renews it only after a recent
//     read-index round, which a deposed primary cannot complete.
//   - A new primary waits until its peers report that they do not hold the VIP. The wait is bounded, because the
//     previous holder may be unresponsive and its lease expires anyway.
//
// The phases form a cycle:
//
//	absent    -> awaited    this node is the primary and a read-index round succeeded
//	awaited   -> held       no peer claims the VIP, or handoffTimeout has elapsed
//	held      -> releasing  the epoch has ended; new connections are now ignored
//	releasing -> absent     connections have drained, drainTimeout has elapsed, or a peer holds the VIP
//
// If the epoch ends in the awaited phase, the state returns to absent.
//
// After a failure, two machines can hold the VIP until the old lease expires, and announcements steer clients to the
// new one. The overlap does not endanger data, because replicas validate every request themselves.
//
// The state machine uses no clock, network or lock. [Holder] calls step from a single goroutine and applies the
// effects. See "Reads on the primary" in docs/protocol.md for read-index rounds.
type state struct {
	phase protocol.VIPState
	epoch protocol.Epoch // epoch in which the VIP is awaited or held
	// since is when the phase started. In the held phase, it is when the VIP was last added, as opposed to renewed.
	since       time.Time
	setAt       time.Time // start of the current lifetime; zero if never set or setting failed
	lastRoundAt time.Time // inputs.confirmedAt of the round behind the last renewal
	announcedAt time.Time
}

// step advances the state machine and returns the effects to apply.
func (s *state) step(in inputs, now time.Time) effects {
	switch s.phase {
	case protocol.VIPAbsent:
		if in.isConfirmed(now) {
			*s = state{phase: protocol.VIPPending, epoch: in.epoch, since: now}
		}
	case protocol.VIPPending:
		return s.await(in, now)
	case protocol.VIPHeld:
		return s.hold(in, now)
	case protocol.VIPReleasing:
		return s.release(in, now)
	}
	return effects{}
}

// await acquires the VIP once no peer claims it. Only a query sent after the read-index round is valid: by then the
// peers have left their old epochs, so they cannot acquire the VIP after responding.
func (s *state) await(in inputs, now time.Time) effects {
	unclaimed := in.claim == ClaimNone && !in.queriedAt.Before(s.since)
	switch {
	case in.epoch != s.epoch:
		*s = state{}
	case in.isConfirmed(now) && (unclaimed || now.Sub(s.since) >= handoffTimeout):
		s.phase = protocol.VIPHeld
		e := s.hold(in, now)
		e.admit = true
		return e
	}
	return effects{}
}

// hold renews the VIP once per read-index round. If the VIP expires, the phase and the connections are preserved, so
// the connections resume once rounds succeed again.
func (s *state) hold(in inputs, now time.Time) effects {
	if in.epoch != s.epoch {
		s.phase, s.since = protocol.VIPReleasing, now
		return effects{reject: true}
	}
	if !in.isConfirmed(now) || !in.confirmedAt.After(s.lastRoundAt) {
		return effects{}
	}
	if !s.isLive(now) {
		s.since = now // the VIP is new or has expired, so restart the announcement window
	}
	s.setAt, s.lastRoundAt = now, in.confirmedAt
	announce := now.Sub(s.since) <= announceWindow || now.Sub(s.announcedAt) >= announceInterval
	if announce {
		s.announcedAt = now
	}
	return effects{set: true, announce: announce}
}

// release retains the VIP while in-flight requests finish, and then removes it. Because this node can no longer
// complete a read-index round, it renews the VIP only while a recent response shows that no peer has acquired it.
func (s *state) release(in inputs, now time.Time) effects {
	elapsed := now.Sub(s.since)
	responded := !in.queriedAt.Before(s.since) // a response from before the release reveals nothing about the next holder
	drainEnded := (in.drained && elapsed >= minDrainDelay) || elapsed >= drainTimeout
	takenOver := responded && in.claim == ClaimOwned
	unclaimed := responded && in.claim < ClaimUnknown && now.Sub(in.queriedAt) < maxResponseAge
	switch {
	case drainEnded, takenOver, !s.isLive(now):
		*s = state{}
		return effects{remove: true}
	case unclaimed && now.Sub(s.setAt) >= renewInterval:
		s.setAt = now
		return effects{set: true}
	}
	return effects{}
}

// isLive reports whether the VIP has been set and has not expired.
func (s *state) isLive(now time.Time) bool { return now.Sub(s.setAt) < lifetime }

// inTransition reports whether the next step depends on the peers' claims.
func (s *state) inTransition() bool {
	return s.phase == protocol.VIPPending || s.phase == protocol.VIPReleasing
}

// reportedPhase returns the phase exposed to peers and operators. A held VIP that has expired is reported as awaited,
// because it is no longer assigned to the machine.
func (s *state) reportedPhase(now time.Time) protocol.VIPState {
	if s.phase == protocol.VIPHeld && !s.isLive(now) {
		return protocol.VIPPending
	}
	return s.phase
}
