package failover

import (
	"fmt"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// plan is a planned change of the primary: an order of an operator, or a switchover
// because the primary is stopping, in maintenance or removed. A map has at most one. It
// is bounded in time, and a monitor that loses the leadership drops it. That is safe,
// because a sealed primary reopens by itself.
type plan struct {
	order  uint64
	kind   string // KindSwitchover, KindFailover or KindOverride
	phase  planPhase
	epoch  protocol.Epoch       // the epoch that it ends
	to     protocol.ReplicaBoot // the next primary
	name   string               // the name of its node
	cause  string               // causeOperator, or the rule that began it
	reason string
	by     string
	until  time.Time
	failed string // why the primary did not seal
	// loss and lastHeard are for the history entry of an override.
	loss      string
	lastHeard time.Time
}

// planPhase is the progress of a plan.
type planPhase uint8

const (
	planBegun     planPhase = iota // nothing has been requested yet
	planSealing                    // the primary was asked to seal
	planSealed                     // the next primary has every record
	planPromoting                  // the promotion was proposed
)

// causeOperator is the cause of a change that an operator has ordered.
const causeOperator = "operator"

// retry is the pause after a failed automatic switchover. Without it the monitor would
// seal the primary again and again.
type retry struct {
	epoch protocol.Epoch
	cause string
	until time.Time
	pause time.Duration
}

// begin stores a plan. The rules then carry it out.
func (s *decision) begin(p plan, to *watchedNode) uint64 {
	s.m.orders++
	p.order = s.m.orders
	p.epoch, p.until = s.rec.Epoch, s.now.Add(s.cfg.SwitchoverWithin)
	p.to, p.name = to.boot(), to.name
	s.g.plan, s.g.waitLogged, s.g.refusal, s.judgeAgain = &p, "", "", true
	if p.kind == registry.KindSwitchover {
		s.g.failover = nil
	}
	s.startReport()
	f := s.g.failover
	f.Kind, f.Epoch, f.To, f.Cause = p.kind, s.rec.Epoch+1, p.name, p.cause
	f.Reason, f.By, f.Asked = p.reason, p.by, s.now
	s.m.emit(Effect{
		Kind: EffectLog, Map: s.id, Node: f.From, Text: p.kind + " begins",
		Detail: fmt.Sprintf("from %s to %s (%s)", f.From, f.To, f.why()),
	})
	return p.order
}

// whyAbort returns why the plan must be given up, or "".
func (s *facts) whyAbort() string {
	p := s.g.plan
	late := p != nil && !s.now.Before(p.until)
	switch {
	case p == nil:
		return ""
	case !s.leader:
		return "this monitor does not lead any more: the leader decides"
	case s.rec.Epoch == p.epoch:
		return s.whyNotPromoted(late)
	case s.rec.Epoch != p.epoch+1 || s.rec.Primary != p.to:
		return fmt.Sprintf("%s has become the primary of epoch %d meanwhile", s.reg.NameOf(s.rec.Primary.UUID), s.rec.Epoch)
	case s.cause != "":
		return fmt.Sprintf("%s took over in epoch %d and cannot serve (%s)", p.name, s.rec.Epoch, s.cause)
	case late:
		return fmt.Sprintf("%s took over in epoch %d and does not serve yet: look at its standbys", p.name, s.rec.Epoch)
	}
	return ""
}

// whyNotPromoted returns why the plan's next primary can no longer be promoted, or "".
// If the promotion was already proposed, its outcome comes first.
func (s *facts) whyNotPromoted(late bool) string {
	p := s.g.plan
	to := s.byUUID(p.to.UUID)
	switch {
	case p.phase == planPromoting && s.outcomeAwaited():
		return ""
	case p.kind == registry.KindSwitchover && s.cause != "":
		return fmt.Sprintf("the primary failed (%s): a failover is decided instead", s.cause)
	case p.failed != "":
		return "the primary did not seal: " + p.failed
	case late:
		return "it was not done within " + s.cfg.SwitchoverWithin.String()
	case to == nil || to.entry.Boot != p.to.Boot:
		return p.name + " has been started again meanwhile"
	case s.whyNotUsable(p.to.UUID, to) != "":
		return s.whyNotUsable(p.to.UUID, to)
	case p.kind != registry.KindOverride && s.whyNotPromotable(p.to.UUID, to) != "":
		return s.whyNotPromotable(p.to.UUID, to)
	case p.kind != registry.KindOverride && !s.rec.IsInSync(p.to.UUID):
		return p.name + " has left the in-sync set"
	case p.kind == registry.KindSwitchover:
		return to.whyLastChoice(s.rec)
	}
	return ""
}

// abort gives the plan up, and reports that to the operator who ordered it.
func (s *decision) abort() {
	why := s.whyAbort()
	p := s.g.plan
	s.g.plan, s.judgeAgain = nil, true
	if f := s.g.failover; f != nil && !f.Asked.IsZero() && s.rec.Primary != p.to {
		s.g.failover = nil // the plan's own report; a failover that follows has another
	}
	if p.cause != causeOperator {
		s.pause(p.cause)
	}
	s.m.emit(Effect{Kind: EffectLog, Level: LogWarn, Map: s.id, Node: p.name, Text: p.kind + " aborted", Detail: why})
	s.m.emit(Effect{Kind: EffectOrderDone, Map: s.id, Node: p.name, Order: p.order, Text: why})
}

// isPausing reports whether an automatic switchover for this cause has failed a short time
// ago.
func (s *facts) isPausing(cause string) bool {
	r := s.g.retry
	return r.epoch == s.rec.Epoch && r.cause == cause && s.now.Before(r.until)
}

// pause postpones the next automatic switchover, longer each time.
func (s *decision) pause(cause string) {
	r := &s.g.retry
	if r.epoch != s.rec.Epoch || r.cause != cause {
		*r = retry{epoch: s.rec.Epoch, cause: cause}
	}
	r.pause = min(max(2*r.pause, s.cfg.SwitchoverAgain), s.cfg.SwitchoverAgainMax)
	r.until = s.now.Add(r.pause)
}

// inPhase reports whether a plan of this kind is between the two phases, and its
// promotion is not committed yet.
func (s *facts) inPhase(kind string, from, to planPhase) bool {
	p := s.g.plan
	return p != nil && p.kind == kind && s.rec.Epoch == p.epoch && from <= p.phase && p.phase <= to
}

// askSeal requests the seal from the primary.
func (s *decision) askSeal() {
	p := s.g.plan
	p.phase = planSealing
	s.m.emit(Effect{
		Kind: EffectSeal, Map: s.id, Node: s.primary.name, Address: s.primary.entry.Address,
		Order: p.order, Epoch: s.rec.Epoch, To: p.to.UUID,
	})
}

// promoteSealed promotes the standby for which the primary has sealed. No replica is
// marked as down: the old primary becomes a standby in sync.
func (s *decision) promoteSealed() {
	p := s.g.plan
	p.phase = planPromoting
	s.promote(p.to, nil, nil)
}

// promoteOrdered promotes the replica that an operator named, without the old primary's
// help.
func (s *decision) promoteOrdered() {
	p := s.g.plan
	p.phase = planPromoting
	down, unfit := s.unable()
	s.promote(p.to, down, unfit)
}

// promoteOverride promotes a replica that is not in sync.
func (s *decision) promoteOverride() {
	p := s.g.plan
	p.phase = planPromoting
	s.propose(registry.Command{Override: &registry.Override{
		Map: s.id, Version: s.rec.Version, Primary: p.to, Reason: p.reason, By: p.by,
		LossExpected: p.loss, LastHeard: p.lastHeard,
	}})
}

// SealAnswer is the primary's answer to EffectSeal: the position up to which the
// standby has every record, or the error.
type SealAnswer struct {
	Map      protocol.MapID
	Order    uint64
	Position protocol.Position
	Err      string
}

// SealAnswered handles the answer to EffectSeal. It ignores answers that belong to an
// earlier plan.
func (m *Monitor) SealAnswered(a SealAnswer, now time.Time) {
	g := m.watchedMap(a.Map)
	p := g.plan
	if p == nil || p.order != a.Order || p.phase != planSealing {
		return
	}
	if a.Err != "" {
		p.failed = a.Err
	} else {
		p.phase = planSealed
		g.failover.Sealed = now
		m.emit(Effect{Kind: EffectLog, Map: a.Map, Node: p.name, Text: "primary sealed", Detail: "everything up to " + a.Position.String() + " is in sync"})
	}
	m.judge(now)
}

// neededSwitchover returns the switchover that a healthy primary needs, and to which
// standby. If no standby can take over, waits says why. All are zero if none is needed.
func (s *facts) neededSwitchover() (p plan, to *watchedNode, waits string) {
	if !s.isSettled() {
		return plan{}, nil, ""
	}
	p.kind = registry.KindSwitchover
	switch w := s.primary; {
	case w.report.Stopping:
		p.cause, p.reason = causeStopping, w.name+" is stopping"
	case w.entry.Maintenance:
		p.cause, p.reason = causeMaintenance, w.name+" is in maintenance"
	case !s.rec.IsMember(w.entry.UUID) && w.entry.Follower:
		p.cause, p.reason = causeLeaving, w.name+" is a follower"
	case !s.rec.IsMember(w.entry.UUID):
		p.cause, p.reason = causeLeaving, w.name+" is not a member any more"
	default:
		return plan{}, nil, ""
	}
	if to, waits = s.switchoverTarget(); to == nil {
		waits = fmt.Sprintf("%s, and no standby can take over: %s", p.reason, waits)
	}
	return p, to, waits
}

// whySwitchoverWaits returns what a needed switchover waits for, or "".
func (s *facts) whySwitchoverWaits() string {
	_, _, waits := s.neededSwitchover()
	return waits
}

func (s *decision) switchOver() {
	p, to, _ := s.neededSwitchover()
	s.begin(p, to)
}

// logWait logs why a primary that should be replaced stays, once for each key.
func (s *decision) logWait(level LogLevel, key, text, why string) {
	s.g.refusal = ""
	if s.g.waitLogged != key {
		s.g.waitLogged = key
		s.m.emit(Effect{Kind: EffectLog, Level: level, Map: s.id, Node: s.primary.name, Text: text, Detail: why})
	}
}

// stoppingStandby returns a standby in sync that is stopping and not marked as leaving
// yet, or nil.
func (s *facts) stoppingStandby() *watchedNode {
	for _, u := range s.rec.InSync {
		w := s.byUUID(u)
		if w != nil && w.report.Stopping && u != s.rec.Primary.UUID && !s.rec.IsLeaving(u) {
			return w
		}
	}
	return nil
}

func (s *decision) markStopping() {
	e := s.stoppingStandby().entry
	s.propose(registry.Command{Leave: &registry.Leave{Node: e.Name, UUID: e.UUID, Boot: e.Boot}})
}

// lighterPrimary returns the standby that is to become the primary for the balance, or
// nil. A primary that an operator has placed stays, and one that has just relieved another. A node
// with a slow disk gets no primaries for a while: it would lose them at its next slow write.
//
// The primary of the default map stays, too. The virtual address and services follow it, so its move costs
// more than that of another map. A node with two primaries too many always has another map.
func (s *facts) lighterPrimary() *watchedNode {
	if s.id == protocol.DefaultMap {
		return nil
	}
	if s.rec.Placed || s.wasRelieved() || !s.isQuiet() || s.isPausing(causeBalance) {
		return nil
	}
	w, _ := s.switchoverTarget()
	if w == nil || w.entry.Priority != s.primary.entry.Priority || !w.stalledAt.IsZero() && s.now.Sub(w.stalledAt) < relieveAgain ||
		s.load[w.entry.UUID].Primaries+1 >= s.load[s.primary.entry.UUID].Primaries {
		return nil
	}
	return w
}

func (s *decision) balancePrimary() {
	to := s.lighterPrimary()
	s.m.changedAt = s.now
	s.begin(plan{
		kind: registry.KindSwitchover, cause: causeBalance,
		reason: fmt.Sprintf("%s is the primary of %d maps, and %s of %d", s.primary.name, s.load[s.primary.entry.UUID].Primaries, to.name, s.load[to.entry.UUID].Primaries),
	}, to)
}
