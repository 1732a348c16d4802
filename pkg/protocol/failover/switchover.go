package failover

import (
	"errors"
	"fmt"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// causeOperator is the cause of a change that an operator has ordered.
const causeOperator = "operator"

// plan is a planned change of the primary: an operator's order, or a switchover that a rule has begun. A map has at
// most one. The rules move it through its phases:
//
//	switchover:          begun -> sealing -> sealed -> promoting
//	failover, override:  begun ----------------------> promoting
//
// A sealed primary holds new requests back, and waits until its successor has every record. So the old primary has
// nothing to cut off afterwards, and stays in sync. The plan ends when the new primary serves (finishFailover), or
// when it can no longer succeed (checkPlan).
//
// A plan lives only in the leader's memory, and is dropped with the leadership. It need not be stored in the registry,
// because nothing has to be undone: a sealed primary reopens by itself, and the promotion is a single command. That
// command is safe even if the primary has reopened, as in any failover. See ../DESIGN.md, section 6.
type plan struct {
	requestID uint64 // the number under which EffectRequestDone reports the end
	kind      string // registry.KindSwitchover, KindFailover or KindForcedFailover
	phase     planPhase
	epoch     protocol.Epoch              // the epoch that the plan ends
	to        protocol.ReplicaIncarnation // the next primary
	toName    string                      // the name of its node
	deadline  time.Time

	cause        string // causeOperator, or the name of the rule that began the plan
	reason, by   string
	quiesceError string // why the primary did not seal

	// loss and lastHeard go into the history entry of an override.
	loss      string
	lastHeard time.Time
}

// planPhase is the progress of a plan.
type planPhase uint8

const (
	planBegun     planPhase = iota // nothing has been requested yet
	planQuiescing                  // the primary was asked to seal
	planQuiesced                   // the next primary has every record
	planPromoting                  // the promotion was proposed
)

// beginPlan stores a plan that makes a node the primary, and returns its number. The rules then carry it out.
func (d *decision) beginPlan(p plan, to *watchedNode) uint64 {
	f := d.facts
	d.m.lastRequestID++
	p.requestID = d.m.lastRequestID
	p.epoch = f.config.Epoch
	p.deadline = f.now.Add(d.m.cfg.SwitchoverTimeout + d.m.networkSlack())
	p.to, p.toName = to.incarnation(), to.name
	f.watched.plan = &p
	f.watched.loggedWait, f.watched.rejection = "", nil
	d.again = true

	if p.kind == registry.KindSwitchover {
		f.watched.report = nil // The primary serves, so the report of an earlier failure does not apply.
	}
	report := d.startReport()
	report.Kind, report.Cause = p.kind, p.cause
	report.Epoch, report.To = f.config.Epoch+1, p.toName
	report.Reason, report.By, report.Asked = p.reason, p.by, f.now
	d.log(LogInfo, report.From, p.kind+" started",
		fmt.Sprintf("from %s to %s (%s)", report.From, report.To, report.describeCause()))
	return p.requestID
}

// isPlanBetween reports whether the map has a plan of this kind in one of the phases from first to last, and its
// promotion is not committed yet. The rules that promote include planPromoting, so they repeat a lost proposal.
func (f *facts) isPlanBetween(kind string, first, last planPhase) bool {
	p := f.watched.plan
	return p != nil && p.kind == kind && f.config.Epoch == p.epoch && first <= p.phase && p.phase <= last
}

// requestQuiesce asks the primary to seal.
func (d *decision) requestQuiesce() {
	f := d.facts
	p := f.watched.plan
	p.phase = planQuiescing
	d.m.emit(Effect{
		Kind: EffectQuiesce, Map: f.id, Node: f.primary.name, Address: f.primary.entry.Address,
		Request: p.requestID, Epoch: f.config.Epoch, To: p.to.UUID,
	})
}

// QuiesceResponse is the primary's answer to [EffectQuiesce].
type QuiesceResponse struct {
	Map      protocol.MapID
	Request  uint64
	Position protocol.Position // the standby has every record up to here
	Err      string            // why the primary did not seal; empty if it did
}

// AwaitsQuiesce reports whether the plan with this number still needs the answer to its [EffectQuiesce].
func (m *Monitor) AwaitsQuiesce(id protocol.MapID, requestID uint64) bool {
	p := m.watchMap(id).plan
	return p != nil && p.requestID == requestID && p.phase == planQuiescing
}

// QuiesceResponded handles the answer to [EffectQuiesce]. It ignores answers that belong to an earlier plan.
func (m *Monitor) QuiesceResponded(response QuiesceResponse, now time.Time) {
	if !m.AwaitsQuiesce(response.Map, response.Request) {
		return
	}
	watched := m.watchMap(response.Map)
	p := watched.plan
	if response.Err != "" {
		p.quiesceError = response.Err
	} else {
		p.phase = planQuiesced
		watched.report.Quiesced = now
		m.emit(Effect{
			Kind: EffectLog, Map: response.Map, Node: p.toName, Text: "primary quiesced",
			Detail: "everything up to " + response.Position.String() + " is in sync",
		})
	}
	m.decide(now)
}

// promoteQuiesced promotes the standby for which the primary has sealed. No replica is marked as down: the old primary
// becomes a standby in sync.
func (d *decision) promoteQuiesced() {
	p := d.facts.watched.plan
	p.phase = planPromoting
	d.promote(p.to, nil, nil)
}

// promoteRequested promotes the replica of an operator's failover, without the old primary's help.
func (d *decision) promoteRequested() {
	p := d.facts.watched.plan
	p.phase = planPromoting
	down, unfit := d.facts.downAndUnfit()
	d.promote(p.to, down, unfit)
}

// promoteForced promotes a replica that is not in sync.
func (d *decision) promoteForced() {
	f := d.facts
	p := f.watched.plan
	p.phase = planPromoting
	d.propose(registry.Command{ForcedFailover: &registry.ForcedFailover{
		Map: f.id, Version: f.config.Version, Primary: p.to, Reason: p.reason, By: p.by,
		LossExpected: p.loss, LastHeard: p.lastHeard,
	}})
}

// checkPlan returns an error if the map has a plan that must be aborted.
func (f *facts) checkPlan() error {
	p := f.watched.plan
	if p == nil {
		return nil
	}
	late := !f.now.Before(p.deadline)
	switch {
	case !f.m.leader:
		return errors.New("this monitor is no longer the leader")
	case f.config.Epoch == p.epoch:
		return f.checkPlanTarget(late)
	case f.config.Epoch != p.epoch+1 || f.config.Primary != p.to:
		return fmt.Errorf("%s has become the primary of epoch %d in the meantime", f.primaryName(), f.config.Epoch)
	case f.cause != "":
		return fmt.Errorf("%s took over in epoch %d and cannot serve (%s)", p.toName, f.config.Epoch, f.cause)
	case late:
		return fmt.Errorf("%s took over in epoch %d but is not serving yet: check its standbys", p.toName, f.config.Epoch)
	}
	return nil
}

// checkPlanTarget returns an error if the plan's next primary can no longer be promoted.
func (f *facts) checkPlanTarget(late bool) error {
	p := f.watched.plan
	to := f.m.byUUID[p.to.UUID]
	switch {
	case p.phase == planPromoting && f.isOutcomeAwaited():
		return nil // The promotion cannot be taken back, so wait for its outcome.
	case p.kind == registry.KindSwitchover && f.cause != "":
		return fmt.Errorf("the primary failed (%s): failing over instead", f.cause)
	case p.quiesceError != "":
		return errors.New("failed to quiesce the primary: " + p.quiesceError)
	case late:
		return errors.New("timed out after " + (f.m.cfg.SwitchoverTimeout + f.m.networkSlack()).String())
	case to == nil || to.entry.Incarnation != p.to.Incarnation:
		return errors.New(p.toName + " has restarted in the meantime")
	case f.checkUsable(p.to.UUID, to) != nil:
		return f.checkUsable(p.to.UUID, to)
	case p.kind != registry.KindForcedFailover && f.checkPromotable(p.to.UUID, to) != nil:
		return f.checkPromotable(p.to.UUID, to)
	case p.kind != registry.KindForcedFailover && !f.config.IsInSync(p.to.UUID):
		return errors.New(p.toName + " has left the in-sync set")
	case p.kind == registry.KindSwitchover:
		return to.checkPreferred(f.config)
	}
	return nil
}

// abortPlan gives the plan up, and reports why.
func (d *decision) abortPlan() {
	f := d.facts
	why := f.checkPlan().Error()
	p := f.watched.plan
	f.watched.plan = nil
	d.again = true
	if report := f.watched.report; report != nil && !report.Asked.IsZero() && f.config.Primary != p.to {
		f.watched.report = nil // This was the plan's report. A failover that follows gets a new one.
	}
	if p.cause != causeOperator {
		d.backOff(p.cause)
	}
	d.log(LogWarn, p.toName, p.kind+" aborted", why)
	d.m.emit(Effect{Kind: EffectRequestDone, Map: f.id, Node: p.toName, Request: p.requestID, Text: why})
}

// backoff is the pause after a failed automatic switchover. Without it the monitor would seal the primary again and
// again. It applies to one cause in one epoch.
type backoff struct {
	epoch protocol.Epoch
	cause string
	delay time.Duration
	until time.Time
}

// backOff postpones the next automatic switchover for this cause, twice as long as last time.
func (d *decision) backOff(cause string) {
	f := d.facts
	b := &f.watched.backoff
	if b.epoch != f.config.Epoch || b.cause != cause {
		*b = backoff{epoch: f.config.Epoch, cause: cause}
	}
	b.delay = min(max(2*b.delay, d.m.cfg.SwitchoverDelay), d.m.cfg.MaxSwitchoverDelay)
	b.until = f.now.Add(b.delay)
}

// isBackingOff reports whether an automatic switchover for this cause has failed a short time ago.
func (f *facts) isBackingOff(cause string) bool {
	b := f.watched.backoff
	return b.epoch == f.config.Epoch && b.cause == cause && f.now.Before(b.until)
}

// neededSwitchover returns the plan for a healthy primary that must hand over, and the standby that takes over. If no
// standby can, err says why. All results are zero if the primary can stay.
func (f *facts) neededSwitchover() (p plan, to *watchedNode, err error) {
	if !f.isSettled() {
		return plan{}, nil, nil
	}
	p.kind = registry.KindSwitchover
	target := f.switchoverTarget
	switch w := f.primary; {
	case w.report.Stopping:
		p.cause, p.reason = causeStopping, w.name+" is stopping"
	case w.entry.Maintenance:
		p.cause, p.reason = causeMaintenance, w.name+" is in maintenance"
	case !f.config.IsMember(w.entry.UUID) && w.entry.Async:
		p.cause, p.reason = causeLeaving, w.name+" is a follower"
	case !f.config.IsMember(w.entry.UUID):
		p.cause, p.reason = causeLeaving, w.name+" is not a member any more"
	case f.hasLostVIP():
		p.cause, p.reason = causeVIP, w.name+" cannot use the virtual address"
		target = f.vipTarget
	default:
		return plan{}, nil, nil
	}
	to, err = target()
	if to == nil {
		return p, nil, fmt.Errorf("%s, and no standby can take over: %w", p.reason, err)
	}
	return p, to, nil
}

// switchoverTarget returns the standby for a switchover, or why there is none. Unlike a failover, a switchover can
// wait. So it never chooses a replica that is stopping, leaving or out of disk space.
func (f *facts) switchoverTarget() (*watchedNode, error) {
	candidates, err := f.candidates(false)
	if err == nil {
		err = candidates[0].checkPreferred(f.config)
	}
	if err != nil {
		return nil, err
	}
	return candidates[0], nil
}

// checkSwitchover returns an error if a switchover is needed but has no target.
func (f *facts) checkSwitchover() error {
	_, _, err := f.neededSwitchover()
	return err
}

// switchOver begins the switchover that the primary needs.
func (d *decision) switchOver() {
	p, to, _ := d.facts.neededSwitchover()
	d.beginPlan(p, to)
}

// rebalanceTarget returns the standby that is to become the primary to spread the load, or nil. Its node must be the
// primary of at least two maps fewer: a difference of one would only be reversed. See ../DESIGN.md, section 12.
func (f *facts) rebalanceTarget() *watchedNode {
	// The virtual address and services follow the primary of the default map, so its move costs more than that of
	// another map. A node with two primaries too many always has another map.
	if f.id == protocol.DefaultMap {
		return nil
	}
	// A primary stays if an operator has placed it, or if it has just relieved another.
	if f.config.Placed || f.inDegradedCooldown() || !f.canRebalance() || f.isBackingOff(causeBalance) {
		return nil
	}
	to, _ := f.switchoverTarget()
	if to == nil || to.entry.Priority != f.primary.entry.Priority {
		return nil
	}
	if !to.stalledAt.IsZero() && f.now.Sub(to.stalledAt) < degradedCooldown {
		return nil // Its next slow write would drive the map back.
	}
	if f.m.load[to.entry.UUID].Primaries+1 >= f.m.load[f.primary.entry.UUID].Primaries {
		return nil
	}
	return to
}

// rebalancePrimary begins a switchover to spread the load.
func (d *decision) rebalancePrimary() {
	f := d.facts
	from, to := f.primary, f.rebalanceTarget()
	d.m.changedAt = f.now
	reason := fmt.Sprintf("%s is the primary of %d maps, and %s of %d",
		from.name, d.m.load[from.entry.UUID].Primaries, to.name, d.m.load[to.entry.UUID].Primaries)
	d.beginPlan(plan{kind: registry.KindSwitchover, cause: causeBalance, reason: reason}, to)
}

// stoppingStandby returns a standby in sync that is stopping and not marked as leaving yet, or nil.
func (f *facts) stoppingStandby() *watchedNode {
	for _, u := range f.config.InSync {
		w := f.m.byUUID[u]
		if w != nil && w.report.Stopping && u != f.config.Primary.UUID && !f.config.IsLeaving(u) {
			return w
		}
	}
	return nil
}

// markStopping marks the stopping standby as leaving. The primary then removes it from the in-sync set before it
// exits, so that no write waits for it.
func (d *decision) markStopping() {
	entry := d.facts.stoppingStandby().entry
	d.propose(registry.Command{Leave: &registry.Leave{Node: entry.Name, UUID: entry.UUID, Incarnation: entry.Incarnation}})
}
