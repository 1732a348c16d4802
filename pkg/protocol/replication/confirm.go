package replication

import (
	"time"

	"understudy.example/pkg/protocol"
)

// rounds holds the confirm rounds of a primary. One runs at a time.
type rounds struct {
	inFlight   uint64 // number of the present round, 0: none
	nextWanted bool   // a read waits for the next round
}

// JoinRound returns the number of the first confirm round that begins after this call.
// A read that arrived before the call can be answered when Confirms reaches that
// number. Reads that arrive during a round share the next one.
func (g *Primary) JoinRound(now time.Time) uint64 {
	if g.rounds.inFlight == 0 {
		g.rounds.inFlight = g.NextConfirm(now)
		return g.rounds.inFlight
	}
	g.rounds.nextWanted = true
	return g.confirm + 1
}

// EndRound ends the present round if the whole view has answered it, and begins the
// next one if a read waits for it. It returns the result of Confirms.
func (g *Primary) EndRound(now time.Time) uint64 {
	if g == nil {
		return 0
	}
	done := g.Confirms()
	if g.rounds.inFlight != 0 && done >= g.rounds.inFlight {
		g.rounds.inFlight = 0
		if g.rounds.nextWanted {
			g.rounds = rounds{inFlight: g.NextConfirm(now)}
			if len(g.View()) == 1 {
				return g.EndRound(now)
			}
		}
	}
	return done
}

// Confirms returns the newest confirm round that every standby in the view has
// answered. If the view has only the primary, it is the newest round. Reads that
// arrived before that round began can be answered: each replica that could have been
// promoted still followed this epoch.
func (g *Primary) Confirms() uint64 {
	if g == nil {
		return 0
	}
	low := g.confirm
	for u, p := range g.peers {
		if g.InView(u) {
			low = min(low, p.confirmed)
		}
	}
	for _, u := range g.record.InSync {
		if u != g.me.UUID && g.peers[u] == nil {
			return 0 // in the set, but has not connected in this epoch
		}
	}
	return low
}

// Alone reports whether this is a serving primary with no standby in its view. Then no
// other replica can be promoted, and reads need no confirm round.
func (g *Primary) Alone() bool { return g != nil && g.serving && g.Copies() == 1 }

// ConfirmNumber returns the number of the newest confirm round. It is 0 before the
// first one, and if this is not the primary.
func (g *Primary) ConfirmNumber() uint64 {
	if g == nil {
		return 0
	}
	return g.confirm
}

// ConfirmDue reports whether a confirm round is due although no read needs one. The
// last round must be answered, and ConfirmEvery ago, or longer if this primary rests.
func (g *Primary) ConfirmDue(now time.Time) bool {
	if g == nil {
		return false
	}
	every := g.cfg.ConfirmEvery
	if g.isResting(now) {
		every = restFor - g.cfg.ConfirmEvery
	}
	if now.Sub(g.confirmAt) < every {
		return false
	}
	for u, p := range g.peers {
		// A standby that does not answer must not delay the rounds forever: the others
		// need them to show that they are up.
		if g.InView(u) && p.conn != 0 && !p.confirmSince.IsZero() && now.Sub(g.confirmAt) < 5*g.cfg.ConfirmEvery {
			return false
		}
	}
	return true
}

// NextConfirm begins a confirm round and returns its number. Numbers rise during the
// whole epoch.
func (g *Primary) NextConfirm(now time.Time) uint64 {
	g.confirm++
	g.confirmAt = now
	for _, p := range g.peers {
		if p.conn != 0 && p.confirmSince.IsZero() {
			p.confirmAwait, p.confirmSince = g.confirm, now
		}
	}
	return g.confirm
}

// Confirmed handles a standby's answer to a confirm.
func (g *Primary) Confirmed(conn ConnID, epoch protocol.Epoch, number uint64, now time.Time) {
	if g == nil || epoch != g.epoch {
		return
	}
	if p := g.byConn(conn); p != nil {
		p.countSlow(g, now)
		p.confirmed = max(p.confirmed, number)
		switch {
		case p.confirmed >= g.confirm:
			p.confirmSince = time.Time{}
		case p.confirmed >= p.confirmAwait:
			p.confirmAwait, p.confirmSince = g.confirm, g.confirmAt
		}
	}
}
