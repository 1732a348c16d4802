package replica

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// This file decides whether a primary accepts offers at all.
//
// An offered program runs in the writer. If a bug lets it exhaust the stack or loop, the primary dies or hangs, and the
// proxy's retry brings the same program to the next primary. A primary therefore declines all offers for a while after a
// crash, and whenever no standby could take over. Such a program then costs at most one failover per cooldown, and never
// the last node.
//
// Both records of a crash outlive epochs and processes, or a switchover or a clean restart would end the cooldown early.
// The registry keeps [protocol.MapConfig.CrashedAt] for the map's primaries, and the data directory keeps
// [Options.CrashedAt] for this node.

// offerCooldown is how long after a crash a primary declines offers.
const offerCooldown = 10 * time.Minute

// offerBar is the reason why a primary declines all offers. The zero value means that it accepts them.
type offerBar uint8

const (
	barNone offerBar = iota
	barDisabled
	barNoStandby
	barRecentCrash
)

// String returns b as a metric label.
func (b offerBar) String() string {
	return [...]string{
		barNone:        "none",
		barDisabled:    "disabled",
		barNoStandby:   "no_standby",
		barRecentCrash: "recent_crash",
	}[b]
}

// offerBar returns the first reason to decline all offers, or barNone. It neither blocks nor allocates.
func (e *primaryEpoch) offerBar(core *lockedCore) offerBar {
	switch {
	case e.settings.offersDisabled.Load():
		return barDisabled
	case !hasSuccessor(core.MapConfig()):
		return barNoStandby
	case core.crashes.isActive():
		return barRecentCrash
	}
	return barNone
}

// hasSuccessor reports whether a standby is in sync and is not about to be removed. Down is not consulted, because it
// describes the last promotion and can still list a replica that has since returned.
func hasSuccessor(config protocol.MapConfig) bool {
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		return u != config.Primary.UUID && !config.IsLeaving(u)
	})
}

// observeCrash starts the cooldown if a new configuration reports a recent crash.
func (l *lockedCore) observeCrash(config protocol.MapConfig) {
	before := l.crashes.until
	l.crashes.observe(config.CrashedAt, l.opts.WallClock())
	if l.crashes.until.After(before) {
		l.opts.Log.Info().Dur("remaining_ms", time.Until(l.crashes.until)).Msg("offers suspended after a failover")
	}
}

// crashCooldown tracks how long crashes bar offers. It is guarded by the core lock.
//
// A crash that the replica learns of while it runs is timed from that moment on the monotonic clock, so a monitor's clock
// cannot shorten the cooldown. Only for a crash before the replica started is the wall clock the sole evidence.
type crashCooldown struct {
	until     time.Time // on the monotonic clock
	hasConfig bool      // observe has been called
	observed  time.Time // CrashedAt of the latest configuration
}

func (c *crashCooldown) isActive() bool { return time.Now().Before(c.until) }

// observe takes the CrashedAt of each new configuration, in order. wallNow is the node's wall clock.
func (c *crashCooldown) observe(crashedAt, wallNow time.Time) {
	switch {
	case !c.hasConfig:
		c.recall(crashedAt, wallNow)
	case !crashedAt.IsZero() && !crashedAt.Equal(c.observed):
		c.extend(offerCooldown)
	}
	c.hasConfig = true
	c.observed = crashedAt
}

// recall resumes the cooldown of a crash that preceded the replica's start. A zero crashedAt means that there was none,
// and one in the future counts as wallNow.
func (c *crashCooldown) recall(crashedAt, wallNow time.Time) {
	if age := max(0, wallNow.Sub(crashedAt)); !crashedAt.IsZero() && age < offerCooldown {
		c.extend(offerCooldown - age)
	}
}

// extend makes the cooldown last for at least d from now.
func (c *crashCooldown) extend(d time.Duration) {
	if until := time.Now().Add(d); until.After(c.until) {
		c.until = until
	}
}
