package failover

import (
	"slices"

	"understudy.example/monitor/failover/internal/rebuild"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// A node that is ahead of the registry proves that the registry is stale, but this evidence is transient. The node may
// stop or lose its disk, it forgets versions on restart, and after [registry.MaxGenerations] further monitor starts the
// registry accepts its generation. A stale standby could then be promoted. The leader therefore persists the finding as
// a stale flag, which only a registry rebuild clears; see [registry.Generations.IsStale].
//
// A false positive would block all failovers in a healthy cluster. A node is also ahead of a monitor that lags in
// applying its log, and no timeout can distinguish the two cases. The leader therefore proceeds in two steps:
//  1. It writes the node's report to the history.
//  2. A registry that contains this event also contains every command committed before the report. If the node is still
//     ahead, the leader sets the flag.
//
// See "Stale registry detection" in PROTOCOL.md.

// errStaleRegistry is the reason reported while the registry is flagged as stale and no reporting node is ahead of it.
var errStaleRegistry = staleRegistryReason("a node has seen a newer registry")

func staleRegistryReason(evidence string) protocol.Reason {
	return protocol.Reason{
		Code:     protocol.ReasonStaleRegistry,
		Summary:  "the registry is stale, because " + evidence,
		NextStep: "Start all nodes, then rebuild the registry with understudy cluster recover",
	}
}

// rejectStaleRegistry is the action of the rule "stale-registry". It performs the next step toward setting the stale
// flag.
func (d *decision) rejectStaleRegistry() {
	f, m := d.facts, d.m
	d.reject(LogError, f.checkRegistryCurrent())
	if m.isStale() {
		return
	}

	report := f.aheadNode.report
	evidence := registry.HistoryEvent{
		Kind: registry.KindStaleRegistry, Map: f.id, Node: f.aheadNode.name,
		Epoch: report.Map(f.id).Epoch, Version: report.Map(f.id).Version, Generation: report.Generation,
	}.Bounded()
	isEvidence := func(e registry.HistoryEvent) bool {
		return e.Kind == evidence.Kind && e.Map == evidence.Map && e.Node == evidence.Node &&
			e.Epoch == evidence.Epoch && e.Version == evidence.Version && e.Generation == evidence.Generation
	}

	switch {
	case slices.ContainsFunc(m.reg.History, isEvidence):
		m.housekeeping.staleUntil = m.reg.Generations.Latest().Count + rebuild.GenerationBump/2
	case f.now.Sub(m.housekeeping.eventProposedAt) >= m.cfg.ProposalTimeout:
		m.housekeeping.eventProposedAt = f.now
		m.propose(evidence.Node, registry.Command{RecordEvent: &evidence})
	}
}

// isStale reports whether the registry is known to be stale, even if the flag has not been committed yet.
func (m *Monitor) isStale() bool { return m.reg.Generations.IsStale() || m.isStaleFlagPending() }

// isStaleFlagPending reports whether this monitor has found the registry stale since its last rebuild.
func (m *Monitor) isStaleFlagPending() bool {
	return m.housekeeping.staleUntil > m.reg.Generations.AcceptedUpTo
}
