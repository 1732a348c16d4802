package failover

import (
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// A primary that loses a standby requests its removal from the in-sync set, but the fault may be the primary's own.
// Standbys connect to the primary's port, so a firewall that drops all traffic to that port disconnects all of them.
// The request arrives within half a second, whereas the monitor needs up to four seconds to find the primary
// unreachable. If the removal were applied immediately, no replica could take over by then.
//
// Before removing a standby that is still sending heartbeats, the monitor therefore runs a reachability check of the
// primary. Any response after the request allows the removal. Without one, the monitor defers the removal by rejecting
// the request, which the primary keeps retrying. If a standby is promoted in the meantime because the primary is
// unreachable, the registry rejects the request for its stale version.
//
// Writes block during a deferral, and the monitor may be the only process that cannot connect, so a deferral expires
// deferralTimeout after the first request. Each monitor keeps its own timer: a new leader needs the full time for its
// own checks, and a re-elected leader resumes where it left off.
//
// A deferral only delays a request, so it cannot lose a write. See "Deferred removal" in PROTOCOL.md.

const (
	// deferralTimeout bounds the deferral of a removal. It covers the wait for the next reachability check, plus
	// [protocol.UnreachableAfter] checks that time out.
	deferralTimeout = 5 * time.Second
	// deferralGap is the maximum gap between two requests on different versions that belong to the same deferral.
	deferralGap = time.Second
	// responseTimeout is how long requests block at the monitor for the primary's response. Later requests are rejected
	// immediately, because a node limits its concurrent requests and those for its other maps would queue up.
	responseTimeout = 400 * time.Millisecond
)

// deferredRemoval is the latest deferral of a removal from a map's in-sync set. It may have ended.
type deferredRemoval struct {
	// The next three fields describe the latest request.
	epoch       protocol.Epoch
	version     protocol.Version
	requestedAt time.Time

	since     time.Time // when the first request arrived
	responses uint64    // the primary's count of successful reachability checks at that time
}

// covers reports whether change is a retry of the request that started the deferral. Other commands may have increased
// the version.
func (r deferredRemoval) covers(change protocol.ChangeInSync, now time.Time) bool {
	return r.epoch == change.Epoch && (r.version == change.Version || now.Sub(r.requestedAt) < deferralGap)
}

// deferralChecks is the reachability check state shared by the deferrals of all maps on one primary node.
type deferralChecks struct {
	responses uint64 // total number of successful reachability checks
	// firstAt and lastAt are the start times of the first and last checks for a deferral. A response resets both.
	firstAt, lastAt time.Time
}

// ValidateChange vets a primary's request to change the in-sync set. If err is nil, the caller proposes the request to
// the registry. Otherwise the caller waits until retryUntil, which may be in the past, and calls ValidateChange again if
// a reachability check succeeds in the meantime. If none does, it rejects the request with err.
func (m *Monitor) ValidateChange(change protocol.ChangeInSync, now time.Time) (retryUntil time.Time, err error) {
	if m.isStale() { // Any primary may have been replaced.
		return time.Time{}, problem.Errorf(problem.StaleRegistry, "%v", errStaleRegistry)
	}
	config, primary := m.reg.Maps[change.Map], m.byUUID[change.Primary.UUID]
	// The registry rejects a stale request. An asynchronous standby never counts as unreachable, so deferring would
	// gain nothing.
	if change.Version < config.Version || config.Primary != change.Primary || primary == nil || primary.isAsync() {
		return time.Time{}, nil
	}
	deferral := &m.watchMap(change.Map).removal
	isRetry := deferral.covers(change, now)
	if !m.removesLiveStandby(change, isRetry) {
		return time.Time{}, nil
	}
	if !isRetry {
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

// removesLiveStandby reports whether change removes a standby that is up, other than at the monitor's own request.
// Removals after a crash are therefore not delayed. Suspicion alone does not end a deferral in progress.
func (m *Monitor) removesLiveStandby(change protocol.ChangeInSync, isRetry bool) bool {
	config := m.reg.Maps[change.Map]
	return slices.ContainsFunc(config.InSync, func(u protocol.UUID) bool {
		w := m.byUUID[u]
		alive := w != nil && !w.isDead() && (!w.isSuspect() || isRetry)

		// A replica that reconnects before its removal stays listed as down. If that mark exempted later requests, an
		// unreachable primary could drop its only successor. The cause describes only a request's first removal.
		marked := config.IsLeaving(u) || (config.IsDown(u) && change.Cause == protocol.CauseDeclaredDown)
		return alive && !marked && !slices.Contains(change.InSync, u)
	})
}

// checkForDeferral emits a reachability check of the node, unless one may still be in flight.
func (w *watchedNode) checkForDeferral(now time.Time) {
	checks := &w.deferralChecks
	switch {
	case checks.firstAt.IsZero():
		checks.firstAt = now
	case now.Sub(checks.lastAt) < ReachabilityInterval:
		return
	default:
		w.m.log(LogWarn, w.name, "standby removal deferred", "the primary is not responding on new connections")
	}
	checks.lastAt = now
	w.m.emit(Effect{Kind: EffectCheckReachability, Node: w.name, Address: w.entry.Address})
}
