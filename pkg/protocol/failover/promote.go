package failover

import (
	"fmt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// failOver promotes the candidate.
func (s *decision) failOver() {
	s.startReport()
	f := s.g.failover
	f.Sight = s.candidateSaw()
	f.Kind, f.Epoch, f.To, f.Cause = registry.KindFailover, s.rec.Epoch+1, s.candidate.name, s.cause
	level := s.primary.alarm(LogWarn)
	if f.Cause == causeRestarted {
		level = LogInfo // as at each start of a cluster. A crash before it was a warning
	}
	s.m.emit(Effect{
		Kind: EffectLog, Level: level, Map: s.id, Node: f.From, Text: "primary down, failing over",
		Detail: fmt.Sprintf("%s; %s takes over in epoch %d", f.Cause, f.To, f.Epoch),
	})
	s.g.refusal = ""
	down, unfit := s.unable()
	s.promote(s.candidate.boot(), down, unfit)
}

// promote proposes the next primary, with the reason from the failover's report.
func (s *decision) promote(to protocol.ReplicaBoot, down, unfit []protocol.UUID) {
	f := s.g.failover
	// The other maps that are judged now choose with this one in mind.
	load := s.load[to.UUID]
	load.Primaries++
	s.load[to.UUID] = load
	s.m.changedAt = s.now
	s.propose(registry.Command{Promote: &registry.Promote{
		Map: s.id, Version: s.rec.Version, Primary: to, Down: down, Unfit: unfit, Placed: f.Cause == causeOperator, Relieves: f.Cause == causeClosed || f.Cause == causeFull,
		Reason: fmt.Sprintf("%s took over from %s (%s)", f.To, f.From, f.why()),
	}})
}

// unable lists the replicas of the in-sync set that the new primary need not wait for,
// because they are down or damaged, or their disk does not respond; and those that are up,
// but cannot be promoted or could not write.
func (s *facts) unable() (down, unfit []protocol.UUID) {
	for _, u := range s.rec.InSync {
		switch w := s.byUUID(u); {
		case w == nil || w.down || w.report.Map(s.id).IsCorrupt() || w == s.primary && s.cause == causeDisk:
			down = append(down, u)
		case w.report.Disk.Full || s.whyNotPromotable(u, w) != "":
			unfit = append(unfit, u)
		}
	}
	return down, unfit
}

// startReport begins the report of a change, unless the judgement that the primary is
// down has already begun it.
func (s *decision) startReport() {
	if f := s.g.failover; f != nil && !f.isCommitted() {
		return
	}
	f := &Failover{Map: s.id, From: s.reg.NameOf(s.rec.Primary.UUID), Suspected: s.now, Declared: s.now, LastHeard: s.now}
	if heard, known := s.primaryHeard(); known {
		f.LastHeard = heard
	}
	s.g.failover = f
}

// completeFailover reports that the new primary serves, and ends the plan if there was
// one.
func (s *decision) completeFailover() {
	f := s.g.failover
	f.Serving = s.now
	s.g.failover, s.g.refusal, s.judgeAgain = nil, "", true
	s.m.emit(Effect{Kind: EffectFailover, Map: s.id, Node: f.To, Report: *f})
	if earlier := s.g.unrecorded; earlier != nil {
		s.g.record(s.m, earlier.Serving.Add(answerWait)) // now, before this one takes its place
	}
	s.g.unrecorded, s.g.unrecordedVersion = f, s.rec.Version
	s.g.record(s.m, s.now)
	if p := s.g.plan; p != nil {
		s.g.plan = nil
		s.m.emit(Effect{Kind: EffectOrderDone, Map: s.id, Node: f.To, Order: p.order, Report: *f})
	}
}

// dropFinishedReport drops the report of a finished change at a monitor that does not
// lead, and its reasons for not promoting a replica. The leader reports both.
func (s *decision) dropFinishedReport() {
	s.g.refusal, s.g.waitLogged = "", ""
	if f := s.g.failover; f != nil && f.Epoch > 0 && (s.serves || s.rec.Epoch > f.Epoch) {
		s.g.failover = nil
	}
}
