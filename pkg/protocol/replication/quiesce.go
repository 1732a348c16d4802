package replication

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// quiesce is a primary's pause for a switchover. The primary takes no new requests, and commits the writes that it has
// begun. So none has an unknown outcome when the monitor promotes the successor.
//
// Safety does not depend on the seal. The primary may reopen at any time, even if the promotion is under way,
// because the successor leaves this epoch before it serves. See "Switchover" in DESIGN.md.
type quiesce struct {
	successor protocol.UUID // empty if the primary is not sealed
	since     time.Time
	reported  bool // EffectQuiesced was emitted
}

// Quiesce seals the primary of an epoch, so that the standby successor can take over. Writes that were already
// evaluated go on, and [EffectQuiesced] follows when all of them are committed. The caller must not call Seal while
// a write is between its evaluation and [Replica.Appended].
//
// A repeated call for the same successor emits the effect again, but does not extend the seal. The error is a
// [problem.Error] if this is not the serving primary of the epoch, or the successor cannot take over.
func (p *Primary) Quiesce(epoch protocol.Epoch, successor protocol.UUID, now time.Time) error {
	if err := p.checkQuiesce(epoch, successor); err != nil {
		return err
	}
	if !p.Quiesced() {
		p.quiesce.successor, p.quiesce.since = successor, now
		p.log(successor, "quiesced for switchover")
	}
	p.quiesce.reported = false
	p.reportQuiesced()
	return nil
}

// checkQuiesce returns why a seal is refused, or nil.
func (p *Primary) checkQuiesce(epoch protocol.Epoch, successor protocol.UUID) error {
	if p == nil || !p.serving || epoch != p.epoch {
		return problem.Errorf(problem.NotPrimary,
			"cannot hand over: this node is not the serving primary of epoch %d", epoch)
	}
	standby := p.peers[successor]
	switch {
	case successor == p.me.UUID:
		return problem.Errorf(problem.BadRequest, "the primary cannot hand over to itself")
	case p.Quiesced() && p.quiesce.successor != successor:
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

// Quiesced reports whether the primary is sealed. New writes and reads must then wait for [EffectReopen], or for the
// end of the role.
func (p *Primary) Quiesced() bool { return p != nil && p.quiesce.successor != "" }

// reportQuiesced emits EffectQuiesced once, as soon as a sealed primary has committed its whole journal.
func (p *Primary) reportQuiesced() {
	if p.Quiesced() && !p.quiesce.reported && p.last.Seq == p.commit {
		p.quiesce.reported = true
		p.emit(Effect{Kind: EffectQuiesced, Epoch: p.epoch, Peer: p.quiesce.successor, Position: p.last})
	}
}

// expireQuiesce ends a seal if no successor has taken over in time, for example because the monitor has failed.
func (p *Primary) expireQuiesce(now time.Time) {
	if p.Quiesced() && now.Sub(p.quiesce.since) >= p.limits.QuiesceTimeout {
		p.reopen("no standby took over within " + p.limits.QuiesceTimeout.String())
	}
}

// reopen ends the seal, if there is one, and lets the primary go on in its epoch.
func (p *Primary) reopen(reason string) {
	if !p.Quiesced() {
		return
	}
	successor := p.quiesce.successor
	p.quiesce = quiesce{}
	p.log(successor, "reopened: "+reason)
	p.emit(Effect{Kind: EffectReopen, Epoch: p.epoch, Peer: successor, Text: reason})
}
