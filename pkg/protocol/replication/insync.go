package replication

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// This file decides when a standby is in sync, and when it no longer is. The primary only requests a change. The
// registry checks the request and stores it (registry/insync.go), and the primary learns the outcome from the
// next configuration.
//
// The view is the set of replicas that the primary waits for: the in-sync set, and the standbys that it is adding. A
// new or returning standby gets into the in-sync set in four steps:
//  1. It follows outside the view. No write waits for it.
//  2. It is close to the end of the journal, and enters the view (tryEnter). From now on every commit waits for it.
//  3. It has all that is committed (isCaughtUp), and the primary requests the set with it (requestSet).
//  4. A newer configuration arrives (reconfigured). Either it has the standby, or the standby leaves the view.
//
// Step 2 cannot come later. The registry may accept the request at any moment after step 3, and the standby can be
// promoted from then on. It would lack the writes that were acknowledged while the request was on its way. For the
// same reason a standby may simply drop out of the view before step 3, but not after it.
//
// A removal has two steps. The primary finds a reason (removalReason), and requests the set without the standby.
// The standby stays in the view until a configuration shows that it is out, because until then it can be promoted.
//
// A request names the version of the configuration that it was decided on, and the registry accepts at most one
// request for each version. A request cannot be withdrawn. To give it up, the primary sends another one on the
// same version, and cannot know which of them wins. So every standby that any of them adds stays in the view.
//
// The caller serializes all calls, as for every method of [Primary]. See DESIGN.md, section 5.

// changeRequest sums up the requests for another in-sync set that the primary has sent on one version. Their
// outcome is known only from a configuration with a higher version.
type changeRequest struct {
	version protocol.Version         // 0 if no request is outstanding
	set     []protocol.UUID          // the set of the last request
	sentAt  time.Time                // when the last request was sent
	added   map[protocol.UUID]string // the replicas that any of the requests adds, with their addresses
}

// reviewInSync computes the in-sync set that the primary wants now, and requests it if necessary. On the way it
// moves standbys into the view and out of it. It runs with every tick, and after events that may change the result.
func (p *Primary) reviewInSync(now time.Time) {
	// After a suspension another event may come before the first tick, so the gap is detected here.
	if !p.lastTick.IsZero() && now.Sub(p.lastTick) > p.limits.SuspendThreshold {
		p.resumedAt = now
	}
	want := []protocol.UUID{p.me.UUID}
	for _, u := range p.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		standby := p.peers[u]
		switch {
		case p.config.IsInSync(u):
			if p.removalReason(standby, now) == "" {
				want = append(want, u)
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
		if p.peers[u] == nil && u != p.me.UUID {
			p.peer(u).inSyncSince = now // The standby is in the set, and has not connected in this epoch.
			want = append(want, u)
		}
	}
	p.requestSet(want, now)
}

// tryEnter puts a standby into the view if it is well and close to the end of the journal. It reports whether it did.
func (p *Primary) tryEnter(standby *peer, now time.Time) bool {
	switch {
	case !p.serving:
		return false // The commit seq does not cover the writes of earlier epochs yet.
	case p.Quiesced():
		return false // The new configuration would end the seal.
	case standby.conn == 0 || standby.fault != "" || !p.isRegistered(standby):
		return false
	case standby.durable == 0 || standby.behindBytes > p.limits.EnterBytes:
		return false // Writes would wait too long for it to catch up.
	case !p.config.MayAdd(standby.uuid) || p.isAddRequested(standby.uuid) || now.Before(standby.keepOutUntil):
		return false
	case !standby.awaitedSince.IsZero() && now.Sub(later(standby.awaitedSince, p.resumedAt)) >= p.limits.AckTimeout:
		return false // A frozen process keeps its connection open, and writes would wait for it again.
	}
	standby.entering, standby.enteredAt = true, now
	return true
}

// isCaughtUp reports whether an entering standby is in sync, so that its addition can be requested. It must have
// every committed record on disk, and the epoch-start of this epoch.
func (p *Primary) isCaughtUp(standby *peer) bool {
	return standby.durable >= p.commit && standby.durable >= p.epochStart && p.isRegistered(standby)
}

// expireEntering takes an entering standby out of the view if it needs too long to catch up, so that writes go on.
func (p *Primary) expireEntering(standby *peer, now time.Time) {
	if now.Sub(standby.enteredAt) >= p.limits.AckTimeout {
		standby.entering = false
		p.backOff(standby, now)
		p.advanceCommit(now)
	}
}

// isRegistered reports whether the standby's process is its registered boot, as far as this node knows. The
// registry refuses to add any other.
func (p *Primary) isRegistered(standby *peer) bool {
	return p.registered[standby.uuid].Incarnation == standby.incarnation
}

// These are the reasons for a removal from the in-sync set, as the cluster's history shows them. A standby that
// reports trouble supplies a reason of its own.
const (
	reasonNotMember    = "it is not a member any more"
	reasonMaintenance  = "it is in maintenance"
	reasonLeaving      = "it is leaving"
	reasonDeclaredDown = "the monitor has declared it down"
	reasonRolledBack   = "it came back with an older copy of its data directory"
	reasonDisconnected = "its connection closed and did not return"
	reasonAckTimeout   = "its answer is overdue"
)

// RemovalLabels maps the reason of a removal to a short name for metrics. It lacks the reasons that standbys
// report themselves. It must not be modified.
var RemovalLabels = map[string]string{
	reasonNotMember:    "no-member",
	reasonMaintenance:  "maintenance",
	reasonLeaving:      "leaving",
	reasonDeclaredDown: "down",
	reasonRolledBack:   "older-copy",
	reasonDisconnected: "disconnected",
	reasonAckTimeout:   "overdue",
}

// IsFault reports whether the reason of a removal is a fault that the primary has found, and not a decision of
// the monitor.
func IsFault(reason string) bool {
	return reason != reasonNotMember && reason != reasonMaintenance && reason != reasonLeaving && reason != reasonDeclaredDown
}

// removalReason returns why a standby must leave the in-sync set, or "" if it may stay.
func (p *Primary) removalReason(standby *peer, now time.Time) string {
	switch {
	case !p.config.IsMember(standby.uuid):
		return reasonNotMember
	case p.config.IsInMaintenance(standby.uuid):
		return reasonMaintenance
	case p.config.IsLeaving(standby.uuid):
		return reasonLeaving
	case p.config.IsDown(standby.uuid) && !standby.everConnected:
		return reasonDeclaredDown
	case standby.lostRecords:
		return reasonRolledBack
	case standby.fault != "":
		return standby.fault
	case standby.conn == 0 && standby.everConnected &&
		now.Sub(later(standby.closedAt, p.resumedAt)) >= p.limits.ReconnectTimeout:
		return reasonDisconnected
	case p.waitedFor(standby, now) >= p.limits.AckTimeout:
		return reasonAckTimeout
	}
	return ""
}

// waitedFor returns how long the primary has waited for the oldest acknowledgement or confirm that a standby has
// not sent. It is 0 if none is missing.
func (p *Primary) waitedFor(standby *peer, now time.Time) time.Duration {
	since := now
	if at, ok := p.appends.oldestAfter(standby.durable); ok {
		since = at
	}
	if !standby.awaitedSince.IsZero() && standby.awaitedSince.Before(since) {
		since = standby.awaitedSince
	}
	return now.Sub(later(p.resumedAt, since))
}

// requestSet requests the wanted in-sync set, unless the registry has it or the same request was just sent. While
// a request is outstanding, even the unchanged set is requested: that is how the primary gives a request up.
func (p *Primary) requestSet(want []protocol.UUID, now time.Time) {
	outstanding := p.hasRequest()
	switch {
	case !outstanding && sameSet(want, p.config.InSync):
		return
	case outstanding && sameSet(want, p.request.set) && now.Sub(p.request.sentAt) < p.limits.RequestInterval:
		return
	}
	if !outstanding {
		p.request = changeRequest{version: p.config.Version, added: map[protocol.UUID]string{}}
	}
	var added []protocol.ReplicaIncarnation
	for _, u := range want {
		standby := p.peers[u]
		if standby == nil {
			continue // This is the primary itself.
		}
		standby.entering = false // From now on the request keeps it in the view, without a time limit.
		if !p.config.IsInSync(u) {
			added = append(added, protocol.ReplicaIncarnation{UUID: u, Incarnation: standby.incarnation})
			p.request.added[u] = standby.address
		}
	}
	p.request.set, p.request.sentAt = slices.Clone(want), now
	p.emit(Effect{Kind: EffectPropose, Change: protocol.ChangeInSync{
		Map:     p.mapID,
		Version: p.config.Version,
		Epoch:   p.epoch,
		Primary: p.me,
		InSync:  slices.Clone(want),
		Added:   added,
		Reason:  p.requestReason(want, now),
	}})
}

// requestReason explains a request for the cluster's history. Of several changes it explains the first removal.
func (p *Primary) requestReason(want []protocol.UUID, now time.Time) string {
	for _, u := range p.config.InSync {
		if !slices.Contains(want, u) {
			return p.removalReason(p.peer(u), now)
		}
	}
	if len(want) > len(p.config.InSync) {
		return "it has caught up"
	}
	return "an earlier request is given up"
}

// hasRequest reports whether a request was sent on the present version, so that its outcome is unknown.
func (p *Primary) hasRequest() bool { return p.request.version == p.config.Version }

// isAddRequested reports whether an outstanding request adds u. The registry may then have u in the set already.
func (p *Primary) isAddRequested(u protocol.UUID) bool {
	_, added := p.request.added[u]
	return added && p.hasRequest()
}

// reconfigured handles a newer configuration with the same primary and epoch. That ends all outstanding requests:
// the registry has accepted one of them, or will refuse them because of their old version.
func (p *Primary) reconfigured(before protocol.MapConfig, now time.Time) {
	if p.request.version < p.config.Version {
		p.request = changeRequest{}
	}
	for _, u := range p.config.InSync {
		if u == p.me.UUID {
			continue
		}
		standby := p.peer(u)
		standby.entering = false
		if standby.address != p.config.Addresses[u] && (standby.conn != 0 || standby.durable > 0) {
			// An operator has confirmed that the directory was moved. Only the process at the new address counts.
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
			p.standbyRemoved(p.peer(u), now)
		}
	}
	for u, standby := range p.peers {
		standby.entering = standby.entering && p.config.MayAdd(u)
		standby.lostRecords = standby.lostRecords && p.config.IsInSync(u)
	}
	p.reopen("the map configuration has changed")
	p.advanceCommit(now)
	p.reviewInSync(now)
}

// standbyRemoved handles a standby that the newest configuration no longer has in the in-sync set.
func (p *Primary) standbyRemoved(standby *peer, now time.Time) {
	if !standby.inSyncSince.IsZero() && now.Sub(standby.inSyncSince) >= p.limits.BackoffResetDelay {
		standby.backoff = 0
	}
	standby.inSyncSince = time.Time{}
	standby.writeDelay = writeDelay{}
	p.backOff(standby, now)
	p.log(standby.uuid, "standby is out of the in-sync set")
}

// backOff keeps a standby out of the view for twice as long as the last time. Otherwise a standby that keeps
// failing would stall writes again and again.
func (p *Primary) backOff(standby *peer, now time.Time) {
	standby.backoff = min(max(2*standby.backoff, p.limits.MinBackoff), p.limits.MaxBackoff)
	standby.keepOutUntil = now.Add(standby.backoff)
}

// sameSet reports whether two lists without duplicates have the same elements, in any order.
func sameSet(a, b []protocol.UUID) bool {
	if len(a) != len(b) {
		return false
	}
	for _, u := range a {
		if !slices.Contains(b, u) {
			return false
		}
	}
	return true
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
