package vip

import (
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

const (
	// lifetime is how long the kernel keeps the address, and renewEvery the interval of the confirm
	// rounds that renew it.
	lifetime   = 2 * time.Second
	renewEvery = 500 * time.Millisecond
	// validFor is how long an answer counts, from when its question was sent. A process that was frozen
	// must not act on what it learned before.
	validFor = time.Second
	// Each renewal is announced for announceFor. The kernel of a frozen or killed holder still answers
	// for the address, and would win clients back after a single announcement.
	announceFor = 5 * time.Second
	// announceEvery is the interval after that, for clients that were cut off meanwhile.
	announceEvery = 10 * time.Second
	// Open requests have drainFor to finish. Connections whose first packet was just answered need
	// drainLeast to show.
	drainFor   = 2 * time.Second
	drainLeast = 20 * time.Millisecond
	// awaitFor bounds the wait for the old holder.
	awaitFor = drainFor + time.Second
)

// Others is what the other nodes say about the address. Of several answers the highest counts.
type Others uint8

// The answers of other nodes.
const (
	None    Others = iota // none has it
	Between               // one waits for it, or is releasing it
	Silent                // one that could have it does not answer
	Held
)

// facts are what a decision is made on.
type facts struct {
	epoch       protocol.Epoch // of which this node is the primary; 0: of none, or it is stopping
	confirmedIn protocol.Epoch
	confirmed   time.Time // when the newest answered confirm round was asked for
	others      Others
	asked       time.Time // when the others were asked for that answer
	drained     bool      // no connection to the address is left
}

func (f facts) isConfirmed(now time.Time) bool {
	return f.epoch != 0 && f.confirmedIn == f.epoch && now.Sub(f.confirmed) < validFor
}

// effects are what is to be done, in this order.
type effects struct {
	admit, refuse bool // new connections
	set, announce bool
	remove        bool // close what is open, and remove the address
}

// state is what this node does with the address. The zero state does not have it.
type state struct {
	phase     wire.AddressState
	epoch     protocol.Epoch // in which the address is awaited or held
	since     time.Time      // of the phase
	set       time.Time      // when the lifetime last began; zero: never, or that failed
	used      time.Time      // the confirm round that allowed it
	announced time.Time
}

// step returns what is to be done now.
func (s *state) step(f facts, now time.Time) effects {
	switch s.phase {
	case wire.AddressAbsent:
		if f.isConfirmed(now) {
			*s = state{phase: wire.AddressAwaited, epoch: f.epoch, since: now}
		}
	case wire.AddressAwaited:
		return s.await(f, now)
	case wire.AddressHeld:
		return s.hold(f, now)
	case wire.AddressReleasing:
		return s.release(f, now)
	}
	return effects{}
}

// await takes the address once no other node has it. Only a question after the confirm round
// counts: by then the others have left their epochs, and cannot take it any more.
func (s *state) await(f facts, now time.Time) effects {
	free := f.others == None && !f.asked.Before(s.since)
	switch {
	case f.epoch != s.epoch:
		*s = state{}
	case f.isConfirmed(now) && (free || now.Sub(s.since) >= awaitFor):
		s.phase = wire.AddressHeld
		e := s.hold(f, now)
		e.admit = true
		return e
	}
	return effects{}
}

// hold renews the address once for each confirm round. If it expires, the connections stay: they go
// on if the rounds are answered again.
func (s *state) hold(f facts, now time.Time) effects {
	if f.epoch != s.epoch {
		s.phase, s.since = wire.AddressReleasing, now
		return effects{refuse: true}
	}
	if !f.isConfirmed(now) || !f.confirmed.After(s.used) {
		return effects{}
	}
	if !s.has(now) {
		s.since = now
	}
	s.set, s.used = now, f.confirmed
	e := effects{set: true, announce: now.Sub(s.since) <= announceFor || now.Sub(s.announced) >= announceEvery}
	if e.announce {
		s.announced = now
	}
	return e
}

// release keeps the address for open requests, but only while the next holder is known to wait.
func (s *state) release(f facts, now time.Time) effects {
	took, answered := now.Sub(s.since), !f.asked.Before(s.since)
	switch {
	case f.drained && took >= drainLeast, took >= drainFor, !s.has(now), answered && f.others == Held:
		*s = state{}
		return effects{remove: true}
	case answered && f.others < Silent && now.Sub(f.asked) < validFor && now.Sub(s.set) >= renewEvery:
		s.set = now
		return effects{set: true}
	}
	return effects{}
}

// has returns true if the address has not expired.
func (s *state) has(now time.Time) bool { return now.Sub(s.set) < lifetime }

// isMoving returns true while the others must be asked.
func (s *state) isMoving() bool {
	return s.phase == wire.AddressAwaited || s.phase == wire.AddressReleasing
}

// shown returns the state for other nodes and for people.
func (s *state) shown(now time.Time) wire.AddressState {
	if s.phase == wire.AddressHeld && !s.has(now) {
		return wire.AddressAwaited
	}
	return s.phase
}
