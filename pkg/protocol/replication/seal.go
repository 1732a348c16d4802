package replication

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// seal is a primary's pause for a switchover: it evaluates and answers no new requests
// until its successor takes over. The same boot can reopen at any time. That is safe,
// because a promoted standby leaves this epoch before it serves.
type seal struct {
	to       protocol.UUID // the successor; empty: not sealed
	since    time.Time
	reported bool // EffectSealed was emitted
}

// Seal seals the primary of an epoch, so that standby to can take over. Writes that
// were already evaluated go on. When all of them are committed, EffectSealed follows.
// The caller must call Seal only when no write is between its evaluation and Appended.
// A repeated call for the same standby reports again, but does not extend the seal.
func (g *Primary) Seal(epoch protocol.Epoch, to protocol.UUID, now time.Time) error {
	if err := g.maySeal(epoch, to); err != nil {
		return err
	}
	s := &g.seal
	if s.to == "" {
		s.to, s.since = to, now
		g.log(to, "sealed for a switchover")
	}
	s.reported = false
	g.checkSealed()
	return nil
}

// maySeal returns why a seal is refused, or nil.
func (g *Primary) maySeal(epoch protocol.Epoch, to protocol.UUID) error {
	if g == nil || !g.serving || epoch != g.epoch {
		return problem.Errorf(problem.NotPrimary, "this node does not serve as the primary of epoch %d: it cannot hand that over", epoch)
	}
	p, sealed := g.peers[to], g.seal.to
	switch {
	case to == g.me.UUID:
		return problem.Errorf(problem.BadRequest, "the primary cannot hand over to itself")
	case sealed != "" && sealed != to:
		return problem.Errorf(problem.StaleVersion, "the primary is handing over to another replica: wait until that is done")
	case !g.record.IsInSync(to):
		return problem.Errorf(problem.WouldLoseData, "%s is not in the in-sync set: acknowledged writes may be missing from it", to)
	case g.record.IsLeaving(to) || g.record.IsHeldOut(to):
		return problem.Errorf(problem.StaleVersion, "%s is leaving the in-sync set", to)
	case p == nil || p.conn == 0:
		return problem.Errorf(problem.StaleVersion, "%s is not connected to the primary", to)
	case p.trouble != "":
		return problem.Errorf(problem.StaleVersion, "%s cannot hold records (%s)", to, p.trouble)
	}
	return nil
}

// Sealed reports whether a serving primary is sealed. New writes and reads must wait
// then, until a configuration, EffectReopen, or the end of the role.
func (g *Primary) Sealed() bool { return g != nil && g.seal.to != "" }

// checkSealed reports once that a sealed primary has committed everything.
func (g *Primary) checkSealed() {
	s := &g.seal
	if s.to != "" && !s.reported && g.last.Seq == g.commit {
		s.reported = true
		g.emit(Effect{Kind: EffectSealed, Epoch: g.epoch, Peer: s.to, Position: g.last})
	}
}

// sealTick ends a seal if no successor has taken over in time.
func (g *Primary) sealTick(now time.Time) {
	if g.Sealed() && now.Sub(g.seal.since) >= g.cfg.SealFor {
		g.reopen("no standby took over within " + g.cfg.SealFor.String())
	}
}

// reopen ends a seal within its epoch.
func (g *Primary) reopen(why string) {
	if !g.Sealed() {
		return
	}
	to := g.seal.to
	g.seal = seal{}
	g.log(to, "reopened: "+why)
	g.emit(Effect{Kind: EffectReopen, Epoch: g.epoch, Peer: to, Text: why})
}
