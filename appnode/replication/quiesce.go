package replication

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// quiesce is the state of a primary that is paused for a switchover. The primary admits no new requests and commits its
// in-flight writes, so that none has an unknown outcome when the monitor promotes the successor.
//
// Safety does not depend on quiescing. The primary may resume at any time, even while the promotion is in progress,
// because the successor leaves this epoch before it starts serving. See "Switchover" in PROTOCOL.md.
type quiesce struct {
	successor protocol.UUID // empty unless quiesced
	since     time.Time
	reported  bool // EffectQuiesced has been emitted
}

// Quiesce pauses the primary of the given epoch so that successor can take over. Writes that have already been
// evaluated proceed, and [EffectQuiesced] is emitted once all of them are committed. The caller must not call Quiesce
// between evaluating a write and calling [Replica.OnAppend] for it.
//
// Calling it again for the same successor re-emits the effect but does not extend the timeout. It returns a
// [problem.Error] if this replica is not the epoch's serving primary or the successor cannot take over.
func (p *Primary) Quiesce(epoch protocol.Epoch, successor protocol.UUID, now time.Time) error {
	if err := p.checkQuiesce(epoch, successor); err != nil {
		return err
	}
	if !p.IsQuiesced() {
		p.quiesce.successor, p.quiesce.since = successor, now
		p.log(successor, "quiesced for switchover")
	}
	p.quiesce.reported = false
	p.reportQuiesced()
	return nil
}

// checkQuiesce validates a quiesce request.
func (p *Primary) checkQuiesce(epoch protocol.Epoch, successor protocol.UUID) error {
	if p == nil || !p.serving || epoch != p.epoch {
		return problem.Errorf(problem.NotPrimary,
			"cannot hand over: this node is not the serving primary of epoch %d", epoch)
	}
	standby := p.peers[successor]
	switch {
	case successor == p.self.UUID:
		return problem.Errorf(problem.BadRequest, "the primary cannot hand over to itself")
	case p.IsQuiesced() && p.quiesce.successor != successor:
		return problem.Errorf(problem.StaleVersion,
			"the primary is handing over to another replica: wait until that is done")
	case !p.config.IsInSync(successor):
		return problem.Errorf(problem.WouldLoseData,
			"%s is not in the in-sync set: acknowledged writes may be missing from it", successor)
	case p.config.IsLeaving(successor) || p.config.IsInMaintenance(successor):
		return problem.Errorf(problem.StaleVersion, "%s is leaving the in-sync set", successor)
	case standby == nil || standby.conn == 0:
		return problem.Errorf(problem.StaleVersion, "%s is not connected to the primary", successor)
	case standby.fault != "":
		return problem.Errorf(problem.StaleVersion, "%s cannot store records (%s)", successor, standby.fault)
	}
	return nil
}

// IsQuiesced reports whether the primary is quiesced. If so, new reads and writes must wait for [EffectResume] or the
// end of the role.
func (p *Primary) IsQuiesced() bool { return p != nil && p.quiesce.successor != "" }

// reportQuiesced emits EffectQuiesced once, as soon as a quiesced primary has committed its entire journal.
func (p *Primary) reportQuiesced() {
	if p.IsQuiesced() && !p.quiesce.reported && p.last.Seq == p.commit {
		p.quiesce.reported = true
		p.emit(Effect{Kind: EffectQuiesced, Epoch: p.epoch, Peer: p.quiesce.successor, Position: p.last})
	}
}

// expireQuiesce resumes the primary if no successor has taken over in time, for example because the monitor failed.
func (p *Primary) expireQuiesce(now time.Time) {
	if p.IsQuiesced() && now.Sub(p.quiesce.since) >= p.limits.QuiesceTimeout {
		p.resume("no standby took over within " + p.limits.QuiesceTimeout.String())
	}
}

// resume resumes a quiesced primary in its current epoch. It is a no-op if the primary is not quiesced.
func (p *Primary) resume(reason string) {
	if !p.IsQuiesced() {
		return
	}
	successor := p.quiesce.successor
	p.quiesce = quiesce{}
	p.log(successor, "resumed: "+reason)
	p.emit(Effect{Kind: EffectResume, Epoch: p.epoch, Peer: successor, Text: reason})
}
