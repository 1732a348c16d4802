package replication

import (
	"time"

	"understudy.example/pkg/protocol"
)

// peer is what a primary knows about a standby.
type peer struct {
	uuid protocol.UUID
	// conn is the connection that completed a handshake in this epoch, 0 for none.
	// durable is what was acknowledged on it.
	conn       ConnID
	newestConn ConnID // the newest that was accepted; older handshakes may still arrive
	durable    protocol.Seq
	// boot and address are those of the connected process.
	boot          protocol.Boot
	address       string
	hasLess       bool  // it returned without records that it had acknowledged, and is still in the view
	behind        int64 // bytes of journal that it has not acknowledged
	everConnected bool  // in this epoch
	closedAt      time.Time
	trouble       string // why it cannot store records, as it reports; "" if it can

	entering  bool // in the view, but its addition is not requested yet
	enteredAt time.Time

	confirmed    uint64
	confirmAwait uint64    // the unanswered confirm to which confirmSince belongs
	confirmSince time.Time // when that was sent; zero: none is unanswered

	slow         slowness
	keepOutUntil time.Time
	keepOutFor   time.Duration
	inSyncSince  time.Time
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

// disconnect drops a connection. What was acknowledged on it still counts until the next
// handshake, because the records are on that disk. A standby that was entering leaves
// the view: its addition was not requested yet.
func (p *peer) disconnect(g *Primary, now time.Time) {
	g.emit(Effect{Kind: EffectDropPeer, Conn: p.conn, Peer: p.uuid})
	p.conn, p.closedAt = 0, now
	p.entering = false
	p.confirmSince = time.Time{}
}
