package replication

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// This file decides when a standby joins and leaves the in-sync set. The primary only requests changes. The registry
// validates and stores them (registry/insync.go), and the primary learns the outcome from the next configuration.
//
// The primary waits for the maximal in-sync set, or maximal set: the in-sync set plus any standbys being added. A new
// or returning standby joins the in-sync set in four steps:
//  1. It replicates outside the maximal set, so writes do not wait for it.
//  2. Once it is near the end of the journal, it enters the maximal set (tryEnter), and every subsequent commit waits
//     for it.
//  3. Once it has all committed records (isCaughtUp), the primary requests its addition (requestSet).
//  4. A newer configuration arrives (onConfigChange). If it does not include the standby, the standby leaves the maximal
//     set.
//
// Step 2 must precede step 3. The registry may accept the request at any time after step 3, making the standby eligible
// for promotion, and it would otherwise be missing the writes acknowledged while the request was in flight. For the
// same reason, the primary may drop a standby from the maximal set unilaterally before step 3, but not after.
//
// Removal takes two steps: the primary finds a reason (removalReason), then requests a set without the standby. The
// standby remains eligible for promotion, and therefore stays in the maximal set, until a configuration confirms its
// removal.
//
// Each request carries the configuration version it was based on, and the registry accepts at most one request per
// version. Requests cannot be withdrawn. To abandon one, the primary sends a competing request at the same version. It
// cannot know which will win, so every standby added by any of them stays in the maximal set.
//
// As with all [Primary] methods, the caller must serialize calls. See "Changing the in-sync set" in PROTOCOL.md.

// changeRequest summarizes the in-sync set changes that the primary has requested at one version. Their outcome is
// unknown until a configuration with a higher version arrives.
type changeRequest struct {
	version protocol.Version         // 0 if no request is outstanding
	set     []protocol.UUID          // set in the latest request
	sentAt  time.Time                // when the latest request was sent
	added   map[protocol.UUID]string // replicas added by any of the requests, and their addresses
}

// reconcileInSync computes the desired in-sync set and requests it if necessary, moving standbys into and out of the
// maximal set as it goes. It runs on every tick and after any event that could change the result.
func (p *Primary) reconcileInSync(now time.Time) {
	// Detect a process suspension here, because another event may arrive before the first tick after resuming.
	if !p.lastTick.IsZero() && now.Sub(p.lastTick) > p.limits.SuspendThreshold {
		p.resumedAt = now
	}

	// A member stays unless there is a reason to remove it. Any other standby first enters the maximal set, so that
	// commits wait for it, and is requested once it has caught up.
	want := []protocol.UUID{p.self.UUID}
	for _, u := range p.peerIDs(make([]protocol.UUID, 0, typicalPeerCount)) {
		standby := p.peers[u]
		switch {
		case p.config.IsInSync(u):
			switch p.removalReason(standby, now) { //nolint:exhaustive // Only a disconnect is remembered.
			case "":
				want = append(want, u)
			case protocol.CauseDisconnected:
				standby.disconnected = standby.incarnation
			default:
				standby.disconnected = protocol.Incarnation{}
			}
		case standby.entering || p.tryEnter(standby, now):
			if p.isCaughtUp(standby) {
				want = append(want, u)
			} else {
				p.expireEntering(standby, now)
			}
		case p.isAddRequested(u):
			if standby.conn != 0 && standby.fault == "" && !standby.lostRecords && p.isRegistered(standby) {
				want = append(want, u)
			}
		}
	}

	for _, u := range p.config.InSync {
		if p.peers[u] == nil && u != p.self.UUID {
			p.peer(u).inSyncSince = now // In the set, but has not connected in this epoch.
			want = append(want, u)
		}
	}

	p.requestSet(want, now)
}

// tryEnter adds standby to the maximal set if it is healthy and near the end of the journal, and reports whether it
// did.
func (p *Primary) tryEnter(standby *peer, now time.Time) bool {
	p.resetBackoffAfterRestart(standby)

	switch {
	case !p.serving:
		return false // The commit seq does not yet cover writes from earlier epochs.
	case p.IsQuiesced():
		return false // The resulting configuration would cancel the quiesce.
	case standby.conn == 0 || standby.fault != "" || !p.isRegistered(standby):
		return false
	case standby.durable == 0 || standby.lagBytes > p.limits.MaxEnterLagBytes:
		return false // Writes would stall too long while it catches up.
	case !p.config.CanAdd(standby.uuid) || p.isAddRequested(standby.uuid) || now.Before(standby.excludedUntil):
		return false
	case !standby.pendingSince.IsZero() && now.Sub(protocol.MaxTime(standby.pendingSince, p.resumedAt)) >= p.limits.AckTimeout:
		return false // A frozen process keeps its connection open, and would stall writes again.
	}

	standby.entering, standby.enteredAt = true, now
	standby.disconnected = protocol.Incarnation{}
	return true
}

// isCaughtUp reports whether the primary can request an entering standby's addition. Every committed record, and this
// epoch's epoch-start record, must be durable on the standby.
func (p *Primary) isCaughtUp(standby *peer) bool {
	return standby.durable >= p.commit && standby.durable >= p.epochStart && p.isRegistered(standby)
}

// expireEntering unblocks writes by removing an entering standby from the maximal set if it takes too long to catch up.
func (p *Primary) expireEntering(standby *peer, now time.Time) {
	if now.Sub(standby.enteredAt) >= p.limits.AckTimeout {
		standby.entering = false
		p.backOff(standby, now)
		p.advanceCommit(now)
	}
}

// isRegistered reports whether the standby is the registered incarnation, as far as this node knows. The registry
// rejects the addition of any other incarnation.
func (p *Primary) isRegistered(standby *peer) bool {
	return p.registered[standby.uuid].Incarnation == standby.incarnation
}

// removalReason returns the reason to remove standby from the in-sync set, or "" if it may stay.
func (p *Primary) removalReason(standby *peer, now time.Time) protocol.InSyncCause {
	switch {
	case !p.config.IsMember(standby.uuid):
		return protocol.CauseNotMember
	case p.config.IsInMaintenance(standby.uuid):
		return protocol.CauseMaintenance
	case p.config.IsLeaving(standby.uuid):
		return protocol.CauseLeaving
	case p.config.IsDown(standby.uuid) && !standby.everConnected:
		return protocol.CauseDeclaredDown
	case standby.lostRecords:
		return protocol.CauseRolledBack
	case standby.fault != "":
		return protocol.CauseFault
	case standby.conn == 0 && standby.everConnected &&
		now.Sub(protocol.MaxTime(standby.closedAt, p.resumedAt)) >= p.limits.ReconnectTimeout:
		return protocol.CauseDisconnected
	case p.isOverdue(standby, now):
		return protocol.CauseOverdue
	}
	return ""
}

// isOverdue reports whether the primary has waited too long for standby.
//
// The age of the oldest record is not enough to tell, because a burst of writes queues up behind a healthy standby's
// link or disk. While the standby makes progress, the writers slow down instead. Progress is not enough either, because
// a link that only trickles would stall requests until they fail.
func (p *Primary) isOverdue(standby *peer, now time.Time) bool {
	waited := p.ackWaitTime(standby, now)
	stalled := min(waited, now.Sub(standby.progressAt))
	return stalled >= p.limits.AckTimeout || waited >= p.limits.BacklogTimeout
}

// ackWaitTime returns how long the primary has been waiting for the standby's oldest outstanding record or read-index
// acknowledgement, or 0 if none is outstanding.
func (p *Primary) ackWaitTime(standby *peer, now time.Time) time.Duration {
	since := now
	if at, ok := p.appends.oldestAfter(standby.durable); ok {
		since = at
	}
	if !standby.pendingSince.IsZero() && standby.pendingSince.Before(since) {
		since = standby.pendingSince
	}
	return now.Sub(protocol.MaxTime(p.resumedAt, since))
}

// requestSet requests want as the in-sync set, unless it is already current or an identical request was sent recently.
// While a request is outstanding, even the unchanged set is requested, which is how the primary abandons the earlier
// request.
func (p *Primary) requestSet(want []protocol.UUID, now time.Time) {
	outstanding := p.hasRequest()
	switch {
	case !outstanding && sameSet(want, p.config.InSync):
		return
	case outstanding && sameSet(want, p.request.set) && now.Sub(p.request.sentAt) < p.limits.RequestInterval:
		return
	}

	// All requests on one version of the configuration accumulate, because the registry may accept any of them.
	if !outstanding {
		p.request = changeRequest{version: p.config.Version, added: map[protocol.UUID]string{}}
	}

	// Name the exact process of each new member, so that the registry rejects it if it has restarted since.
	var added []protocol.ReplicaIncarnation
	for _, u := range want {
		standby := p.peers[u]
		if standby == nil {
			continue // the primary itself
		}

		standby.entering = false // The request now keeps it in the maximal set, with no timeout.
		if !p.config.IsInSync(u) {
			added = append(added, protocol.ReplicaIncarnation{UUID: u, Incarnation: standby.incarnation})
			p.request.added[u] = standby.address
		}
	}
	p.request.set, p.request.sentAt = slices.Clone(want), now

	cause, note := p.requestCause(want, now)
	p.emit(Effect{Kind: EffectPropose, Change: protocol.ChangeInSync{
		Map:     p.mapID,
		Version: p.config.Version,
		Epoch:   p.epoch,
		Primary: p.self,
		InSync:  slices.Clone(want),
		Added:   added,
		Cause:   cause,
		Note:    note,
	}})
}

// requestCause returns the cause and the note to record in the cluster history. If the request makes several changes, it
// describes the first removal.
func (p *Primary) requestCause(want []protocol.UUID, now time.Time) (cause protocol.InSyncCause, note string) {
	for _, u := range p.config.InSync {
		if !slices.Contains(want, u) {
			return p.removalReason(p.peer(u), now), p.peer(u).fault
		}
	}
	if len(want) > len(p.config.InSync) {
		return protocol.CauseCaughtUp, ""
	}
	return protocol.CauseAbandoned, ""
}

// hasRequest reports whether a request is outstanding, that is, was sent at the current version.
func (p *Primary) hasRequest() bool { return p.request.version == p.config.Version }

// isAddRequested reports whether an outstanding request adds u, in which case u may already be in the registry's
// in-sync set.
func (p *Primary) isAddRequested(u protocol.UUID) bool {
	_, added := p.request.added[u]
	return added && p.hasRequest()
}

// onConfigChange handles a newer configuration with the same primary and epoch. This resolves all outstanding requests,
// because the registry has either accepted one or will reject them as stale.
func (p *Primary) onConfigChange(before protocol.MapConfig, now time.Time) {
	if p.request.version < p.config.Version {
		p.request = changeRequest{}
	}

	for _, u := range p.config.InSync {
		if u == p.self.UUID {
			continue
		}

		standby := p.peer(u)
		standby.entering = false
		if standby.address != p.config.Addresses[u] && (standby.conn != 0 || standby.durable > 0) {
			// An operator confirmed that the directory was moved, so only the process at the new address counts.
			p.disconnect(standby, now)
			standby.durable = 0
		}

		if !before.IsInSync(u) {
			standby.inSyncSince = now
			p.log(u, "standby is in sync")
		}
	}

	for _, u := range before.InSync {
		if !p.config.IsInSync(u) {
			p.onStandbyRemoved(p.peer(u), now)
		}
	}

	// Clear the flags that the new configuration has made obsolete.
	for u, standby := range p.peers {
		standby.entering = standby.entering && p.config.CanAdd(u)
		standby.lostRecords = standby.lostRecords && p.config.IsInSync(u)
	}

	// A smaller set can commit waiting writes, and a rejected request must be sent again.
	p.resume("the map configuration has changed")
	p.advanceCommit(now)
	p.reconcileInSync(now)
}

// onStandbyRemoved handles a standby that the latest configuration has removed from the in-sync set.
func (p *Primary) onStandbyRemoved(standby *peer, now time.Time) {
	if !standby.inSyncSince.IsZero() && now.Sub(standby.inSyncSince) >= p.limits.BackoffResetDelay {
		standby.backoff = 0
	}

	standby.inSyncSince = time.Time{}
	standby.writeDelay = writeDelay{}

	p.backOff(standby, now)
	p.log(standby.uuid, "standby is out of the in-sync set")
}

// backOff excludes standby from the maximal set with exponential backoff, so that a flapping standby cannot stall
// writes repeatedly.
func (p *Primary) backOff(standby *peer, now time.Time) {
	standby.backoff = min(max(2*standby.backoff, p.limits.MinBackoff), p.limits.MaxBackoff)
	standby.excludedUntil = now.Add(standby.backoff)
}

// resetBackoffAfterRestart reduces the exclusion to the minimum if a restart explains why the standby disconnected. A
// process that exits stalls writes only for ReconnectTimeout, which does not justify a long time with one replica less.
func (p *Primary) resetBackoffAfterRestart(standby *peer) {
	if standby.disconnected == (protocol.Incarnation{}) || standby.disconnected == standby.incarnation {
		return
	}
	standby.excludedUntil = standby.excludedUntil.Add(p.limits.MinBackoff - standby.backoff)
	standby.backoff = p.limits.MinBackoff
}

// sameSet reports whether a and b contain the same elements in any order. Neither may contain duplicates.
func sameSet(a, b []protocol.UUID) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(u protocol.UUID) bool { return !slices.Contains(b, u) })
}
