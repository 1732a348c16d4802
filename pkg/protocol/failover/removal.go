package failover

import (
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// A primary that loses a standby requests its removal from the in-sync set. The fault may be the primary's own:
// standbys connect to its port, so a firewall that drops everything to that port cuts them all off. The request comes
// within half a second, and the monitor needs up to four to find the primary closed. If the removal were applied at
// once, no replica could take over by then.
//
// So before the removal of a standby that it hears, the monitor makes a reach check of the primary. Any answer after
// the request lets the removal pass. Without one the monitor holds it: it refuses the request, which the primary keeps
// repeating. If "primary-closed" promotes a standby meanwhile, the registry refuses the request for its old version.
//
// Writes wait during a hold, and the monitor alone may be unable to connect. So a hold ends after deferralTimeout, counted
// from the first request. Each monitor counts for itself. A new leader needs the whole time for its own reach checks,
// and a monitor that leads again goes on where it was.
//
// A hold only delays a request, so it cannot lose a write. See ../DESIGN.md, section 11.

const (
	// deferralTimeout bounds the hold of a removal. It covers the wait for the next reach check, and
	// [protocol.UnreachableAfter] checks that time out.
	deferralTimeout = 5 * time.Second
	// deferralGap is the longest pause between two requests on different versions that still belong to one hold.
	deferralGap = time.Second
	// responseTimeout is how long requests wait at the monitor for the primary's answer. Later ones are refused at once,
	// because a node sends only a few requests at a time, and those of its other maps would queue up.
	responseTimeout = 400 * time.Millisecond
)

// deferredRemoval is the newest hold of a removal from a map's in-sync set. It may have ended.
type deferredRemoval struct {
	// These three are of the newest request.
	epoch       protocol.Epoch
	version     protocol.Version
	requestedAt time.Time

	since     time.Time // when the first request arrived
	responses uint64    // how many reach checks the primary had answered by then
}

// covers reports whether a request repeats the one that began the hold. Other commands may have raised the version.
func (r deferredRemoval) covers(change protocol.ChangeInSync, now time.Time) bool {
	return r.epoch == change.Epoch && (r.version == change.Version || now.Sub(r.requestedAt) < deferralGap)
}

// deferralChecks is the state of the reach checks that the holds of one primary's maps share.
type deferralChecks struct {
	responses uint64 // counts all reach checks that the node has answered
	// firstAt and lastAt are when the first and the last check for a hold began. An answer resets both.
	firstAt, lastAt time.Time
}

// ReviewChange handles a primary's request for another in-sync set. If it returns no error, the caller proposes the
// request to the registry. After an error the caller waits until retryUntil, which may be in the past. If a reach check
// is answered meanwhile, it calls ReviewChange again. Otherwise it refuses the request with the error.
func (m *Monitor) ReviewChange(change protocol.ChangeInSync, now time.Time) (retryUntil time.Time, err error) {
	if m.staleFlag != "" { // The registry refuses only primaries with an unknown stamp. Others may have been replaced, too.
		return time.Time{}, problem.Errorf(problem.RegistryBehind, "%v", errStaleRegistry)
	}
	config, primary := m.reg.Maps[change.Map], m.byUUID[change.Primary.UUID]
	// The registry refuses an old request. A follower never counts as closed, so a hold would gain nothing.
	if change.Version < config.Version || config.Primary != change.Primary || primary == nil || primary.isAsync() {
		return time.Time{}, nil
	}
	deferral := &m.watchMap(change.Map).removal
	isRepeat := deferral.covers(change, now)
	if !m.removesLiveStandby(change, isRepeat) {
		return time.Time{}, nil
	}
	if !isRepeat {
		*deferral = deferredRemoval{since: now, responses: primary.deferralChecks.responses}
	}
	deferral.epoch, deferral.version, deferral.requestedAt = change.Epoch, change.Version, now
	timeout := deferralTimeout + m.networkSlack()
	if primary.deferralChecks.responses > deferral.responses || now.Sub(deferral.since) >= timeout {
		return time.Time{}, nil
	}
	primary.checkForDeferral(now)
	return primary.deferralChecks.firstAt.Add(responseTimeout), problem.Errorf(problem.NoPrimary,
		"%s is not responding on new connections at %s, so standby removal is deferred for up to %s: retry the request",
		primary.name, primary.entry.Address, timeout)
}

// removesLiveStandby reports whether a request removes a standby that is up, and that the monitor has not marked for
// removal itself. So nothing waits after a crash. A mere suspicion does not end a hold that has begun.
func (m *Monitor) removesLiveStandby(change protocol.ChangeInSync, isRepeat bool) bool {
	config := m.reg.Maps[change.Map]
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		w := m.byUUID[u]
		isHeard := w != nil && !w.isDead() && (!w.isSuspect() || isRepeat)
		return isHeard && !slices.Contains(change.InSync, u) && !config.IsLeaving(u) && !config.IsDown(u)
	})
}

// checkForDeferral has the caller make a reach check of the node, unless one may still be under way.
func (w *watchedNode) checkForDeferral(now time.Time) {
	checks := &w.deferralChecks
	switch {
	case checks.firstAt.IsZero():
		checks.firstAt = now
	case now.Sub(checks.lastAt) < ReachInterval:
		return
	default:
		w.m.log(LogWarn, w.name, "standby removal deferred", "the primary is not responding on new connections")
	}
	checks.lastAt = now
	w.m.emit(Effect{Kind: EffectReach, Node: w.name, Address: w.entry.Address})
}
