package replication

import (
	"slices"
	"sort"
	"time"

	"understudy.example/pkg/protocol"
)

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

// pendingAdd reports whether the addition of u was requested on the present version, so
// that u may already be in the set.
func (g *Primary) pendingAdd(u protocol.UUID) bool {
	_, added := g.request.added[u]
	return added && g.request.version == g.record.Version
}

// isRegistered reports whether a standby's connection belongs to its registered boot,
// as far as it is known here. Only such a standby can be added.
func (p *peer) isRegistered(g *Primary) bool { return g.places[p.uuid].Boot == p.boot }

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

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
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

// isFar reports whether this primary is a follower. All its standbys are far away then. It bears
// their slow answers, because it can hand over only to one that is in sync.
func (g *Primary) isFar() bool { return g.record.IsFollower(g.me.UUID) }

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

// appendTimes holds when the records that some standby has not acknowledged were
// appended. It has one entry for each batch, ordered by seq.
type appendTimes struct {
	entries []appendTime
}

type appendTime struct {
	seq protocol.Seq
	at  time.Time
}

// maxAppendTimes bounds the memory. Beyond it, new records are merged into the last
// entry, so they look older than they are.
const maxAppendTimes = 8192

func (a *appendTimes) add(seq protocol.Seq, at time.Time) {
	if n := len(a.entries); n >= maxAppendTimes {
		a.entries[n-1].seq = seq
		return
	}
	a.entries = append(a.entries, appendTime{seq, at})
}

// oldestAfter returns when the first record above seq was appended.
func (a *appendTimes) oldestAfter(seq protocol.Seq) (time.Time, bool) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > seq })
	if i == len(a.entries) {
		return time.Time{}, false
	}
	return a.entries[i].at, true
}

func (a *appendTimes) forget(upTo protocol.Seq) {
	i := sort.Search(len(a.entries), func(i int) bool { return a.entries[i].seq > upTo })
	if i > 0 {
		a.entries = a.entries[:copy(a.entries, a.entries[i:])]
	}
}

// slowness adds up the time spent waiting for a standby, in ten buckets that together
// cover the window.
type slowness struct {
	buckets [10]time.Duration
	newest  int64     // number of the newest bucket since origin
	origin  time.Time // first use; elapsed time since then does not depend on the wall clock
	counted time.Time // the time up to which waits are counted
	acked   time.Time // the last acknowledgement
}

// forgive takes back the newest of the added time, up to d.
func (s *slowness) forgive(d time.Duration) {
	for i := range int64(len(s.buckets)) {
		if d <= 0 {
			return
		}
		b := &s.buckets[(s.newest-i+10)%10]
		part := min(*b, d)
		*b -= part
		d -= part
	}
}

func (s *slowness) roll(now time.Time, window time.Duration) {
	if s.origin.IsZero() {
		s.origin = now
	}
	n := int64(now.Sub(s.origin) / (window / 10))
	for ; s.newest < n; s.newest++ {
		if n-s.newest > int64(len(s.buckets)) {
			s.buckets = [10]time.Duration{}
			s.newest = n - 1
		}
		s.buckets[(s.newest+1)%10] = 0
	}
}

func (s *slowness) add(now time.Time, d, window time.Duration) {
	s.roll(now, window)
	s.buckets[s.newest%10] += d
}

func (s *slowness) sum(now time.Time, window time.Duration) time.Duration {
	s.roll(now, window)
	var total time.Duration
	for _, b := range s.buckets {
		total += b
	}
	return total
}

// usualPeers is the room for the peers of a usual map. A constant capacity keeps a slice on the stack.
const usualPeers = 8

// peerIDs appends the ids of all peers to an empty slice, in order. Each tick and each report of each map
// needs them, so it allocates nothing if they fit.
func (g *Primary) peerIDs(ids []protocol.UUID) []protocol.UUID {
	for u := range g.peers {
		ids = append(ids, u)
	}
	slices.Sort(ids)
	return ids
}
