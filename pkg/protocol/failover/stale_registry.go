package failover

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover/internal/rebuild"
	"understudy.example/pkg/protocol/registry"
)

// A node that is ahead shows that the registry is an old copy. That evidence does not last. The node may stop, or lose
// its disk. It forgets versions when it restarts. And after [registry.MaxGenerations] more starts of monitors, the registry
// accepts its stamp. A stale standby would then be promoted. So the leader stores the finding in the registry, as a
// mark that only an adoption ends: see [registry.Stamps.StaleFlag].
//
// A wrong mark would stop all failovers of a healthy cluster, and a node is also ahead of a monitor that is late in
// applying its log. No timeout tells the two apart. So the leader takes two steps:
//  1. It writes what the node reports to the history.
//  2. A registry with that event has every command that was committed before the report. If the node is still ahead
//     of it, the leader stamps it with the mark.
//
// See ../DESIGN.md, "An old copy of the registry".

// errStaleRegistry is the reason for no failover while the registry has the mark, and no node that is heard is ahead.
var errStaleRegistry = errors.New("the monitors' registry is stale: a node has seen a newer one, " +
	"and acknowledged writes may be missing on the nodes that it counts as in sync. " +
	"Start all nodes, then rebuild the registry with understudy cluster recover")

// rejectStaleRegistry is the action of the rule "registry-behind". It takes the next step towards the mark.
func (d *decision) rejectStaleRegistry() {
	f, m := d.facts, d.m
	d.reject(LogError, f.checkRegistryCurrent())
	if m.generationID() != m.cfg.Generation {
		return // The registry has the mark, or is about to get it.
	}
	report, replica := f.ahead.report, f.ahead.report.Map(f.id)
	detail := protocol.Line(fmt.Sprintf("%s is ahead of the registry: it has epoch %d, version %d, and stamp %d (%s)",
		f.ahead.name, replica.Epoch, replica.Version, report.Generation.Count, report.Generation.ID), protocol.MaxDetail/2)
	isNote := func(e registry.HistoryEvent) bool { return e.Map == f.id && e.Detail == detail }
	switch {
	case slices.ContainsFunc(m.reg.History, isNote):
		m.housekeeping.wantedStaleFlag = m.reg.Generations.NewStaleFlag(rebuild.GenerationLeap / 2)
	case f.now.Sub(m.housekeeping.noteProposedAt) >= m.cfg.ProposalTimeout:
		m.housekeeping.noteProposedAt = f.now
		note := &registry.HistoryEvent{Kind: "registry-behind", Map: f.id, Node: f.ahead.name, Detail: detail}
		m.propose(f.ahead.name, registry.Command{Note: note})
	}
}

// generationID returns the id of the next stamp: the mark if the registry is an old copy, and otherwise this monitor's own.
func (m *Monitor) generationID() string {
	switch {
	case m.staleFlag != "":
		return m.staleFlag
	case m.reg.Generations.IsStaleFlag(m.housekeeping.wantedStaleFlag):
		return m.housekeeping.wantedStaleFlag
	}
	return m.cfg.Generation
}
