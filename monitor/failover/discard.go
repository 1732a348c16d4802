package failover

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// After a forced failover, every other replica of the map is truncated or quarantined. The operator has accepted the
// loss of writes that existed only on lost nodes, but a running node outside the in-sync set may have them too: an
// asynchronous standby, a lagging standby, or a spare with a stray replica. Discarding those writes is a separate
// decision, so the request must list each such node in [AdminRequest.Discard]. See "Forced failover" in
// PROTOCOL.md.

// checkDiscard returns an error if names contains an unknown node, or if the liveness of an unlisted node is still
// unknown. The latter lasts until the node reports or is declared dead, which can take 10 s for an asynchronous
// standby.
func (m *Monitor) checkDiscard(names []string) error {
	for _, name := range names {
		if m.nodes[name] == nil {
			return problem.Errorf(problem.NotFound, "--discard: no node is named %.70q", name)
		}
	}
	for _, w := range m.registered {
		if w.liveness().LastContact.IsZero() && !w.isDead() && !slices.Contains(names, w.name) {
			return problem.Errorf(problem.StaleVersion,
				"%s has not sent a heartbeat yet and may have more writes: retry shortly", w.name)
		}
	}
	return nil
}

// longerReplicas returns the reports of running processes whose journal for the map extends past end, longest first,
// excluding the nodes in discard. Unregistered processes are included, because one may be a node that was presumed lost
// and whose name has been reused.
func (f *facts) longerReplicas(end protocol.Position, discard []string) (longer []protocol.NodeReport) {
	for _, name := range sortedKeys(f.m.nodes) {
		w := f.m.nodes[name]
		if w.isRegistered() && !w.isDead() {
			longer = append(longer, w.report)
		}
		if c, ok := f.m.admission.Claim(name); ok && f.now.Sub(c.LastContact) <= protocol.AsyncStandbyTimeout {
			longer = append(longer, c.Report)
		}
		for _, clone := range f.m.admission.Clones(f.m.cluster(), name, f.now) {
			longer = append(longer, clone.Report)
		}
		waiting, _ := f.m.admission.Replacements(f.m.cluster(), name, f.now)
		for _, replacement := range waiting {
			longer = append(longer, replacement.Report)
		}
	}
	longer = slices.DeleteFunc(longer, func(r protocol.NodeReport) bool {
		return r.Map(f.id).Position.Compare(end) <= 0 || slices.Contains(discard, r.Name)
	})
	slices.SortStableFunc(longer, func(a, b protocol.NodeReport) int {
		return b.Map(f.id).Position.Compare(a.Map(f.id).Position)
	})
	return longer
}

// describeProcess returns an operator-facing name for the process that sent report.
func (m *Monitor) describeProcess(report protocol.NodeReport) string {
	switch {
	case !m.nodes[report.Name].matches(report):
		return "the unregistered " + report.Name + " at " + report.Address
	case m.nodes[report.Name].isAsync():
		return "the asynchronous standby " + report.Name
	}
	return report.Name
}

// discardFlag formats a --discard flag that lists the nodes in named and reports.
func discardFlag(named []string, reports []protocol.NodeReport) string {
	names := slices.Clone(named)
	for _, report := range reports {
		names = append(names, report.Name)
	}
	slices.Sort(names)
	return "--discard " + strings.Join(slices.Compact(names), ",")
}
