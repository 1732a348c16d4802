package failover

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// This file decides where the primaries of healthy maps belong. Three or more nodes spread them. A pair keeps them all
// on the primary of the default map, because both of its nodes apply every write anyway, and its operator expects one
// primary and one standby. The default map follows no other map, so maps cannot chase each other. See "Pairs" in
// PROTOCOL.md.

// IsPair reports whether the cluster consists of two nodes that both hold every map. Nodes that are down or in
// maintenance count, so that a cluster of three does not move all its load to one node when it loses another.
func (m *Monitor) IsPair() bool {
	nodes := 0
	for _, w := range m.registered {
		if !w.entry.Async && !w.entry.Removed {
			nodes++
		}
	}
	return nodes == 2 && m.reg.Settings.ReplicationFactor >= 2
}

// pairPrimary returns the primary of the default map. It returns nil if there is none, or if the cluster is not a pair.
func (m *Monitor) pairPrimary() *watchedNode {
	if !m.IsPair() {
		return nil
	}
	return m.byUUID[m.reg.Maps[protocol.DefaultMap].Primary.UUID]
}

// MapsToFollow returns the maps that must follow a completed change, which an operator has requested. If it moved the
// default map of a pair, those are the maps that are still on the other node. A forced failover loses data, so no map
// follows it.
func (m *Monitor) MapsToFollow(change Failover) (ids []protocol.MapID) {
	if change.Map != protocol.DefaultMap || change.Kind == registry.KindForcedFailover || !m.IsPair() {
		return nil
	}

	for _, id := range sortedKeys(m.reg.Maps) {
		if id != protocol.DefaultMap && m.reg.NodeName(m.reg.Maps[id].Primary.UUID) == change.From {
			ids = append(ids, id)
		}
	}
	return ids
}

// Follow repeats change for one of its [Monitor.MapsToFollow], which unpins that map. Its results are as for
// [Monitor.Switchover].
func (m *Monitor) Follow(id protocol.MapID, change Failover, now time.Time) (uint64, error) {
	if w := m.pairPrimary(); w == nil || w.name != change.To {
		return 0, problem.Errorf(problem.StaleVersion, "%s is no longer the primary of the pair", change.To)
	}

	req := AdminRequest{Map: id, To: change.To, Reason: change.Reason, By: change.By}
	if change.Kind == registry.KindFailover {
		return m.FailOver(req, now)
	}
	return m.Switchover(req, now)
}

// SplitReason explains why a map of a pair is served by another node than the default map. It returns zero if it is
// not.
func (m *Monitor) SplitReason(id protocol.MapID, now time.Time) protocol.Reason {
	to := m.pairPrimary()
	if to == nil || m.reg.Maps[id].Primary.UUID == to.entry.UUID {
		return protocol.Reason{}
	}

	f := m.facts(id, now)
	if !f.isStable() {
		return protocol.Reason{} // It needs a failover instead.
	}
	if err := f.checkReunion(to); err != nil {
		return protocol.ReasonOf(err)
	}
	return protocol.Reason{
		Code:    protocol.ReasonOther,
		Summary: fmt.Sprintf("maps are moving to %s, one every %s", to.name, m.cfg.RebalanceDelay),
	}
}

// rebalanceTarget returns the standby on which the map's primary belongs, or nil if it should not move now.
func (f *facts) rebalanceTarget() *watchedNode {
	// Services follow the default map's primary, so moving it is more expensive. A node with two
	// excess primaries always has another map to move.
	if f.id == protocol.DefaultMap || !f.canRebalance() {
		return nil
	}
	if !f.m.IsPair() {
		return f.lessLoadedStandby()
	}

	to := f.m.pairPrimary()
	if to == nil || to == f.primary || f.checkReunion(to) != nil {
		return nil
	}
	return to
}

// lessLoadedStandby returns the standby to promote in order to spread load, or nil. Its node must be the primary of at
// least two fewer maps, because a difference of one would merely be reversed.
func (f *facts) lessLoadedStandby() *watchedNode {
	to, _ := f.switchoverTarget()
	if to == nil || to.entry.Priority != f.primary.entry.Priority {
		return nil
	}

	excess := f.m.load[f.primary.entry.UUID].Primaries - f.m.load[to.entry.UUID].Primaries
	if excess < 2 || f.checkRebalance(to) != nil {
		return nil
	}
	return to
}

// checkReunion returns an error if the map must not move to the pair's primary now.
func (f *facts) checkReunion(to *watchedNode) error {
	if err := f.checkRebalance(to); err != nil {
		return err
	}

	defaultMap := f.m.facts(protocol.DefaultMap, f.now)
	switch {
	case f.m.reg.Settings.Paused:
		return errPaused
	case !defaultMap.isStable() || defaultMap.watched.plan != nil:
		return fmt.Errorf("map %s has no stable primary", protocol.DefaultMapName)
	case to.entry.Priority == 0:
		return to.reason(protocol.ReasonPriorityZero, "has priority 0", "Move map default with understudy switchover")
	case !f.config.IsInSync(to.entry.UUID):
		return fmt.Errorf("%s is not in sync", to.name)
	}

	if err := f.checkPromotable(to.entry.UUID, to); err != nil {
		return err
	}
	return to.checkPreferred(f.config)
}

// checkRebalance returns an error if moving the primary to the given node would overrule an operator, or would probably
// be undone.
func (f *facts) checkRebalance(to *watchedNode) error {
	switch {
	case f.config.Pinned:
		return protocol.Reason{Code: protocol.ReasonPinned, Summary: "pinned by an operator's switchover or failover"}
	case f.inDegradedCooldown():
		return fmt.Errorf("a degraded primary was replaced within the last %.0f minutes", degradedCooldown.Minutes())
	case !to.stalledAt.IsZero() && f.now.Sub(to.stalledAt) < degradedCooldown:
		// Its next slow write would move the primary back.
		return fmt.Errorf("a write stalled on %s within the last %.0f minutes", to.name, degradedCooldown.Minutes())
	case f.isBackingOff(causeBalance):
		return fmt.Errorf("the last switchover to %s failed, and will be retried", to.name)
	}
	return nil
}

// rebalancePrimary starts a switchover to rebalanceTarget.
func (d *decision) rebalancePrimary() {
	f := d.facts
	from, to := f.primary, f.rebalanceTarget()

	reason := to.name + " is the primary of the pair"
	if !d.m.IsPair() {
		reason = fmt.Sprintf("%s is the primary of %d maps, and %s of %d",
			from.name, d.m.load[from.entry.UUID].Primaries, to.name, d.m.load[to.entry.UUID].Primaries)
	}

	d.m.changedAt = f.now
	d.startPlan(plan{kind: registry.KindSwitchover, cause: causeBalance, reason: reason}, to)
}
