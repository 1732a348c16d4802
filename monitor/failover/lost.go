package failover

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// A map is lost if its primary cannot serve and no in-sync replica can take over. A restore requires a primary, so it
// starts with a forced failover of each lost map. This differs from an ordinary forced failover in two ways: the
// monitor chooses the target, and because the restore also overwrites the target's keys, the request must list every
// running node that has any record of the map. See "Restores" in PROTOCOL.md.

// IsLost reports whether the map can regain a primary only through a node's return or a forced failover.
func (m *Monitor) IsLost(id protocol.MapID, now time.Time) bool { return m.facts(id, now).isLost() }

func (f *facts) isLost() bool { return f.cause != "" && f.candidate == nil }

// explainNoCandidate returns the reason why no replica can be promoted. For a lost map, it adds the remedy in case the
// in-sync replicas never return, unless the reason has a more specific one.
func (f *facts) explainNoCandidate() error {
	reason := protocol.ReasonOf(f.noCandidateErr)
	if !f.isLost() || reason.UnsafeStep != "" {
		return f.noCandidateErr
	}
	reason.UnsafeStep = "Only if that data is permanently lost, " + f.describeLastResort()
	return reason
}

// describeLastResort returns how to make a lost map available again without its in-sync replicas.
func (f *facts) describeLastResort() string {
	const guide = "/usr/share/understudy/docs/disaster-recovery.md"
	replicas := f.longerReplicas(protocol.Position{}, nil)
	if len(replicas) == 0 {
		return "restore a backup onto empty nodes, since no running node has a replica: " +
			"understudy backup restore FILE --force --reason TEXT. See " + guide
	}

	// Only suggest a command that the monitor will accept once the old primary is stopped.
	best := AdminRequest{To: replicas[0].Name, Reason: "advice"}
	if f.checkForcedFailover(best, f.m.registeredNode(best.To), true) != nil {
		return "see " + guide
	}
	return "continue with the replica on " + f.m.describeProcess(replicas[0]) + ", which may lack writes: " +
		"understudy failover --map MAP --to " + best.To + " --force --reason TEXT. See " + guide
}

// CheckLostOrServed returns an error if any visible map is neither lost nor being served. A restore would treat such a
// map as a survivor, although its last node may be about to be declared dead.
func (m *Monitor) CheckLostOrServed(now time.Time) error {
	for _, id := range sortedKeys(m.reg.Maps) {
		if f := m.facts(id, now); !f.config.Hidden && !f.isLost() && !f.isStable() {
			return problem.Errorf(problem.NoPrimary,
				"map %s is unavailable but not lost: see understudy status", f.config.Name)
		}
	}
	return nil
}

// ValidateForcedRestore returns the error that [Monitor.ForceFailoverForRestore] would return for any of the maps,
// without side effects. It ignores req.Map and req.To.
func (m *Monitor) ValidateForcedRestore(ids []protocol.MapID, req AdminRequest, stopped bool, now time.Time) error {
	var first *facts // the first map that has a replica on a running node
	var replicas []protocol.NodeReport
	for _, id := range ids {
		f := m.facts(id, now)
		if err := f.checkAdminRequest(req); err != nil {
			return err
		}
		if !f.isLost() {
			return problem.Errorf(problem.WouldLoseData,
				"map %s is not lost: a node with every acknowledged write is running. Rerun the command for the other maps",
				f.config.Name)
		}
		replicas = append(replicas, f.longerReplicas(protocol.Position{}, req.Discard)...)
		if first == nil && len(replicas) > 0 {
			first = f
		}
	}
	if first != nil {
		return problem.Errorf(problem.WouldLoseData,
			"%s is running and has a replica of map %s that may be newer than the backup. "+
				"To continue with that replica, run understudy failover --map %[2]s --to %s --force --reason TEXT; to discard it, add %s",
			m.describeProcess(replicas[0]), first.config.Name, replicas[0].Name, discardFlag(req.Discard, replicas))
	}
	for _, id := range ids {
		f := m.facts(id, now)
		to := f.restoreTarget()
		if to == nil {
			return problem.Errorf(problem.StaleVersion,
				"no empty node can become the primary of map %s: start a new node and retry", f.config.Name)
		}
		req.To = to.name
		if err := f.checkForcedFailover(req, to, stopped); err != nil {
			return err
		}
	}
	return nil
}

// ForceFailoverForRestore starts a forced failover of the lost map req.Map for a restore. Its results are as for
// [Monitor.Switchover].
func (m *Monitor) ForceFailoverForRestore(req AdminRequest, stopped bool, now time.Time) (uint64, error) {
	if err := m.ValidateForcedRestore([]protocol.MapID{req.Map}, req, stopped, now); err != nil {
		return 0, err
	}
	req.To = m.facts(req.Map, now).restoreTarget().name
	requestID, _, err := m.ForcedFailover(req, stopped, now)
	return requestID, err
}

// RemoveLostMembers returns a command that removes a map's dead members after a forced failover, or nil if there are
// none, so that spares replace them immediately. Otherwise the map would have a single replica for
// Settings.ReplaceAfter, and would reject the restored keys if MinReplicas is higher.
func (m *Monitor) RemoveLostMembers(id protocol.MapID, now time.Time) *registry.SetMembers {
	f := m.facts(id, now)
	change := f.withMembers(registry.KindReplaced, "the lost nodes are no longer members")
	change.Members = slices.DeleteFunc(change.Members, func(u protocol.UUID) bool {
		return !f.config.IsInSync(u) && (m.byUUID[u] == nil || m.byUUID[u].isDead())
	})
	if len(change.Members) == len(f.config.Members) {
		return nil
	}
	return change
}

// restoreTarget returns the node to promote for a lost map, or nil. The node must have no records of the map, because
// only an empty replica blocks clients until the restore. A pending replacement is the last choice, and must be
// registered before the forced failover; see [Monitor.AdmitForRestore].
func (f *facts) restoreTarget() *watchedNode {
	nodes := slices.DeleteFunc(append(f.availableNodes(), f.pendingReplacements()...), func(w *watchedNode) bool {
		hasRecords := w.report.Map(f.id).Position.Seq > 0
		return hasRecords || cmp.Or(f.checkUsable(w.entry.UUID, w), w.checkPreferred(f.config)) != nil
	})
	if len(nodes) == 0 {
		return nil
	}
	rankKey := func(w *watchedNode) []int {
		return []int{
			protocol.BoolToInt(w.isPendingReplacement()),
			protocol.BoolToInt(!f.config.IsMember(w.entry.UUID)),
			-w.entry.Priority,
			f.m.load[w.entry.UUID].Primaries,
		}
	}
	return slices.MinFunc(nodes, func(a, b *watchedNode) int { return slices.Compare(rankKey(a), rankKey(b)) })
}
