package failover

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover/internal/rebuild"
	"understudy.example/pkg/protocol/registry"
)

// A node that is ahead of the registry proves that the registry is stale, but this evidence is transient. The node may
// stop or lose its disk, it forgets versions on restart, and after [registry.MaxGenerations] further monitor starts the
// registry accepts its generation. A stale standby could then be promoted. The leader therefore persists the finding as
// a stale marker, which only a registry rebuild clears; see [registry.Generations.StaleMarker].
//
// A false positive would block all failovers in a healthy cluster. A node is also ahead of a monitor that lags in
// applying its log, and no timeout can distinguish the two cases. The leader therefore proceeds in two steps:
//  1. It writes the node's report to the history.
//  2. A registry that contains this event also contains every command committed before the report. If the node is still
//     ahead, the leader sets the marker.
//
// See ../DESIGN.md, "Stale registry detection".

// errStaleRegistry is the reason reported while the registry is flagged as stale and no reporting node is ahead of it.
var errStaleRegistry = errors.New("the monitors' registry is stale: a node has seen a newer one, " +
	"and acknowledged writes may be missing on the nodes that it counts as in sync. " +
	"Start all nodes, then rebuild the registry with understudy cluster recover")

// rejectStaleRegistry is the action of the rule "stale-registry". It performs the next step toward setting the stale
// marker.
func (d *decision) rejectStaleRegistry() {
	f, m := d.facts, d.m
	d.reject(LogError, f.checkRegistryCurrent())
	if m.generationID() != m.cfg.Generation {
		return // The marker is already set, or about to be.
	}
	report, replica := f.aheadNode.report, f.aheadNode.report.Map(f.id)
	detail := protocol.SanitizeLine(fmt.Sprintf("%s is ahead of the registry: it has epoch %d, version %d, and generation %d (%s)",
		f.aheadNode.name, replica.Epoch, replica.Version, report.Generation.Count, report.Generation.ID), protocol.MaxDetail/2)
	isEvent := func(e registry.HistoryEvent) bool { return e.Map == f.id && e.Detail == detail }
	switch {
	case slices.ContainsFunc(m.reg.History, isEvent):
		m.housekeeping.pendingStaleMarker = m.reg.Generations.NewStaleMarker(rebuild.GenerationBump / 2)
	case f.now.Sub(m.housekeeping.eventProposedAt) >= m.cfg.ProposalTimeout:
		m.housekeeping.eventProposedAt = f.now
		event := &registry.HistoryEvent{Kind: "stale-registry", Map: f.id, Node: f.aheadNode.name, Detail: detail}
		m.propose(f.aheadNode.name, registry.Command{RecordEvent: event})
	}
}

// generationID returns the ID for the next generation: the stale marker if the registry is stale, and otherwise this
// monitor's own ID.
func (m *Monitor) generationID() string {
	switch {
	case m.staleMarker != "":
		return m.staleMarker
	case m.reg.Generations.IsStaleMarker(m.housekeeping.pendingStaleMarker):
		return m.housekeeping.pendingStaleMarker
	}
	return m.cfg.Generation
}
