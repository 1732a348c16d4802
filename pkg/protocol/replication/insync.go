package replication

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// changeRequest is the primary's outstanding request for another in-sync set. Its
// outcome is known only from a configuration with a higher version. Until one arrives,
// every replica that any request on this version would add may be in the set.
type changeRequest struct {
	version protocol.Version // 0: no request is outstanding
	set     []protocol.UUID
	added   map[protocol.UUID]string // the replicas to add, with their addresses
	at      time.Time
}

// decide checks every standby: whether it enters the view, and whether to request its
// addition or removal. After a suspension the first event may come before the first
// tick, so decide also detects suspensions.
func (g *Primary) decide(now time.Time) {
	if !g.lastTick.IsZero() && now.Sub(g.lastTick) > g.cfg.SleptAfter {
		g.awake = now
	}
	want := []protocol.UUID{g.me.UUID}
	for _, u := range g.peerIDs(make([]protocol.UUID, 0, usualPeers)) {
		p := g.peers[u]
		switch {
		case g.record.IsInSync(u):
			if p.whyRemove(g, now) == "" {
				want = append(want, u)
			}
		case p.entering || p.mayEnter(g, now):
			if p.isReadyToAdd(g, now) {
				want = append(want, u)
			}
		case g.pendingAdd(u) && p.conn != 0 && p.trouble == "" && !p.hasLess && p.isRegistered(g):
			want = append(want, u)
		}
	}
	for _, u := range g.record.InSync {
		if g.peers[u] == nil && u != g.me.UUID {
			g.peer(u).inSyncSince = now // in the set, but has not connected in this epoch
			want = append(want, u)
		}
	}
	g.requestSet(want, now)
}

// mayEnter puts a standby into the view if it is close enough to the end of the
// journal, and reports whether it did. No standby enters while the primary is sealed,
// because the new configuration would end the seal. Nor does one with an overdue
// answer: a frozen process keeps its connection open, and writes would wait for it
// again.
func (p *peer) mayEnter(g *Primary, now time.Time) bool {
	if !g.serving || p.conn == 0 || p.trouble != "" || p.durable == 0 || p.behind > g.cfg.EnterBytes ||
		g.Sealed() || !p.isRegistered(g) || !g.record.MayAdd(p.uuid) || g.pendingAdd(p.uuid) || now.Before(p.keepOutUntil) ||
		!p.confirmSince.IsZero() && now.Sub(later(p.confirmSince, g.awake)) >= g.cfg.AckTimeout {
		return false
	}
	p.entering, p.enteredAt = true, now
	return true
}

// isReadyToAdd reports whether the addition of an entering standby can be requested: it
// has every committed record and the epoch-start of this epoch. If that takes too long,
// the standby leaves the view again, so that the commit seq can rise.
func (p *peer) isReadyToAdd(g *Primary, now time.Time) bool {
	if p.durable >= g.commit && p.durable >= g.start && p.isRegistered(g) {
		return true
	}
	within := g.cfg.EnterWithin
	if g.isFar() {
		within = g.cfg.AckTimeout
	}
	if now.Sub(p.enteredAt) >= within {
		p.entering = false
		p.backOff(g, now)
		g.advance(now)
	}
	return false
}

// isRegistered reports whether a standby's connection belongs to its registered boot,
// as far as it is known here. Only such a standby can be added.
func (p *peer) isRegistered(g *Primary) bool { return g.places[p.uuid].Boot == p.boot }

// isFar reports whether this primary is a follower. All its standbys are far away then. It bears
// their slow answers, because it can hand over only to one that is in sync.
func (g *Primary) isFar() bool { return g.record.IsFollower(g.me.UUID) }

// Why a standby must leave the in-sync set, unless the standby itself has reported trouble.
const (
	whyNotMember     = "it is not a member any more"
	whyMaintenance   = "it is in maintenance"
	whyLeaving       = "it is leaving"
	whyDeclaredDown  = "the monitor has declared it down"
	whyOlderCopy     = "it came back with an older copy of its data directory"
	whyDidNotReturn  = "its connection closed and did not return"
	whyAnswerOverdue = "its answer is overdue"
	whyTooSlow       = "it is too slow"
)

// RemovalLabels has a short name, for metrics, for each of these reasons.
var RemovalLabels = map[string]string{
	whyNotMember:     "no-member",
	whyMaintenance:   "maintenance",
	whyLeaving:       "leaving",
	whyDeclaredDown:  "down",
	whyOlderCopy:     "older-copy",
	whyDidNotReturn:  "disconnected",
	whyAnswerOverdue: "overdue",
	whyTooSlow:       "slow",
}

// IsFault reports whether the reason of a removal is a fault that the primary has found, and not a
// decision of the monitor.
func IsFault(reason string) bool {
	return reason != whyNotMember && reason != whyMaintenance && reason != whyLeaving && reason != whyDeclaredDown
}

// whyRemove returns why a standby must leave the in-sync set, or "".
func (p *peer) whyRemove(g *Primary, now time.Time) string {
	switch {
	case !g.record.IsMember(p.uuid):
		return whyNotMember
	case g.record.IsHeldOut(p.uuid):
		return whyMaintenance
	case g.record.IsLeaving(p.uuid):
		return whyLeaving
	case g.record.IsDown(p.uuid) && !p.everConnected:
		return whyDeclaredDown
	case p.hasLess:
		return whyOlderCopy
	case p.trouble != "":
		return p.trouble
	case p.conn == 0 && p.everConnected && now.Sub(later(p.closedAt, g.awake)) >= g.cfg.ReturnGrace:
		return whyDidNotReturn
	case p.awaited(g, now) >= g.cfg.AckTimeout:
		return whyAnswerOverdue
	case p.slow.sum(now, g.cfg.SlowWindow) > g.cfg.SlowBudget:
		return whyTooSlow
	}
	return ""
}

// awaited returns how long the oldest missing acknowledgement or confirm of p is
// overdue.
func (p *peer) awaited(g *Primary, now time.Time) time.Duration {
	since := now
	if at, ok := g.appends.oldestAfter(p.durable); ok {
		since = at
	}
	if !p.confirmSince.IsZero() && p.confirmSince.Before(since) {
		since = p.confirmSince
	}
	if g.awake.After(since) {
		since = g.awake
	}
	return now.Sub(since)
}

// countSlow adds the time for which p has been awaited since the last call, beyond
// SlowAfter. It runs with every tick, and before an answer ends a wait. Time in which
// the process may have been suspended does not count.
func (p *peer) countSlow(g *Primary, now time.Time) {
	s := &p.slow
	if awaited := p.awaited(g, now); awaited > g.cfg.SlowAfter && g.InView(p.uuid) && !g.isFar() && now.Sub(g.lastTick) <= g.cfg.SleptAfter {
		if since := later(s.counted, now.Add(g.cfg.SlowAfter-awaited)); now.After(since) {
			s.add(now, now.Sub(since), g.cfg.SlowWindow)
		}
	}
	s.counted = later(s.counted, now)
}

// requestSet requests the wanted in-sync set, unless the registry has it or the same
// request was just sent. Added replicas enter the view before the request is sent. They
// stay in it until a configuration with a higher version arrives. To give a request up,
// the primary sends another one on the same version: the registry accepts at most one
// of them.
func (g *Primary) requestSet(want []protocol.UUID, now time.Time) {
	outstanding := g.request.version == g.record.Version
	switch {
	case !outstanding && sameSet(want, g.record.InSync):
		return
	case outstanding && sameSet(want, g.request.set) && now.Sub(g.request.at) < g.cfg.AskAgain:
		return
	}
	if !outstanding {
		g.request = changeRequest{version: g.record.Version, added: map[protocol.UUID]string{}}
	}
	var added []protocol.ReplicaBoot
	for _, u := range want {
		p := g.peers[u]
		if p == nil {
			continue // the primary itself
		}
		p.entering = false // requested now, so there is no time limit any more
		if !g.record.IsInSync(u) {
			added = append(added, protocol.ReplicaBoot{UUID: u, Boot: p.boot})
			g.request.added[u] = p.address
		}
	}
	g.request.set, g.request.at = slices.Clone(want), now
	g.emit(Effect{Kind: EffectPropose, Change: protocol.ChangeInSync{
		Map: g.mapID, Version: g.record.Version, Epoch: g.epoch, Primary: g.me,
		InSync: slices.Clone(want), Added: added, Reason: g.reason(want, now),
	}})
}

// reason returns the reason of a request, for the history.
func (g *Primary) reason(want []protocol.UUID, now time.Time) string {
	for _, u := range g.record.InSync {
		if !slices.Contains(want, u) {
			return g.peer(u).whyRemove(g, now)
		}
	}
	if len(want) > len(g.record.InSync) {
		return "it has caught up"
	}
	return "an earlier request is given up"
}

// pendingAdd reports whether the addition of u was requested on the present version, so
// that u may already be in the set.
func (g *Primary) pendingAdd(u protocol.UUID) bool {
	_, added := g.request.added[u]
	return added && g.request.version == g.record.Version
}

// reconfigured handles a newer configuration with the same primary and epoch.
func (g *Primary) reconfigured(before protocol.MapConfig, now time.Time) {
	if g.request.version < g.record.Version {
		g.request = changeRequest{}
	}
	for _, u := range g.record.InSync {
		if u == g.me.UUID {
			continue
		}
		p := g.peer(u)
		p.entering = false
		if p.address != g.record.Addresses[u] && (p.conn != 0 || p.durable > 0) {
			p.disconnect(g, now) // an operator has confirmed that the directory was moved
			p.durable = 0
		}
		if !before.IsInSync(u) {
			p.inSyncSince = now
			g.log(u, "standby is in sync")
		}
	}
	for _, u := range before.InSync {
		if !g.record.IsInSync(u) {
			g.peer(u).keepOut(g, now)
		}
	}
	for u, p := range g.peers {
		p.entering = p.entering && g.record.MayAdd(u)
		p.hasLess = p.hasLess && g.record.IsInSync(u)
	}
	g.reopen("the map's record has changed")
	g.advance(now)
	g.decide(now)
}

// keepOut begins the time for which a removed standby stays out of the view.
func (p *peer) keepOut(g *Primary, now time.Time) {
	if !p.inSyncSince.IsZero() && now.Sub(p.inSyncSince) >= g.cfg.QuietAfter {
		p.keepOutFor = 0
	}
	p.inSyncSince = time.Time{}
	p.slow = slowness{}
	p.backOff(g, now)
	g.log(p.uuid, "standby is out of the in-sync set")
}

// backOff keeps a standby out of the view, longer each time.
func (p *peer) backOff(g *Primary, now time.Time) {
	p.keepOutFor = min(max(2*p.keepOutFor, g.cfg.OutMin), g.cfg.OutMax)
	p.keepOutUntil = now.Add(p.keepOutFor)
}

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
