package replica

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// This file decides whether a primary accepts offers at all.
//
// An offered program runs in the writer. If a bug lets it exhaust the stack or loop, the node exits, and the proxy's retry
// brings the same program to the next primary. A node therefore declines all offers for a while after its own crash, so such
// a program costs each node one restart per cooldown. A new primary without a standby also declines them briefly. Its
// partner may have died of the program, and can then return before the same happens here.
//
// Nothing else bars offers, because queues are several times slower without them, and most failovers have other causes.

const (
	// crashCooldown is how long after its own crash a node declines offers.
	crashCooldown = 10 * time.Minute
	// takeoverGuard is how long a new primary declines offers unless it has a standby.
	takeoverGuard = 15 * time.Second
)

// suspension is a period in which offers are declined. The zero value has ended.
type suspension struct {
	until    time.Time // on the monotonic clock, so that a step of the wall clock cannot shorten it
	declined protocol.OffersDeclined
}

// newSuspension returns one that lasts for d. wallNow is the node's wall clock.
func newSuspension(reason protocol.DeclineReason, d time.Duration, wallNow time.Time) suspension {
	return suspension{time.Now().Add(d), protocol.OffersDeclined{Reason: reason, UntilUnixMS: wallNow.Add(d).UnixMilli()}}
}

// suspensionAfterCrash returns the rest of the cooldown. A zero crashedAt means that there was no crash, and one in the
// future counts as wallNow.
func suspensionAfterCrash(crashedAt, wallNow time.Time) suspension {
	return newSuspension(protocol.DeclineRecentCrash, crashCooldown-max(0, wallNow.Sub(crashedAt)), wallNow)
}

func (s suspension) isActive() bool { return time.Now().Before(s.until) }

// offersDeclined returns the first reason to decline all offers, or the zero value. It neither blocks nor allocates.
func (e *primaryEpoch) offersDeclined(core *lockedCore) protocol.OffersDeclined {
	switch {
	case e.settings.offersDisabled.Load():
		return protocol.OffersDeclined{Reason: protocol.DeclineDisabled}
	case e.afterCrash.isActive():
		return e.afterCrash.declined
	case !hasSuccessor(core.MapConfig()) && e.afterTakeover.isActive():
		return e.afterTakeover.declined
	}
	return protocol.OffersDeclined{}
}

// hasSuccessor reports whether a standby is in sync and is not about to be removed. Down is not consulted, because it
// describes the last promotion and can still list a replica that has since returned.
func hasSuccessor(config protocol.MapConfig) bool {
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		return u != config.Primary.UUID && !config.IsLeaving(u)
	})
}
