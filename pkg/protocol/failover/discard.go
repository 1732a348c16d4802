package failover

import (
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// After an override, every other copy of the map is cut back or set aside. The operator has accepted the loss of the
// writes that only lost nodes had. But a running node outside the in-sync set may have them too: a follower, a standby
// that had fallen behind, or a spare that keeps its copy. To give those up is a second decision, so the order must name
// each such node in [Admin.Discard]. See "Override" in ../DESIGN.md.

// checkDiscard refuses a list of nodes to discard that has an unknown name. It also refuses while the monitor does not
// know whether a node runs. That ends when the node is heard or declared down, which can take 10 s for a follower.
func (m *Monitor) checkDiscard(names []string) error {
	for _, name := range names {
		if m.nodes[name] == nil {
			return problem.Errorf(problem.NotFound, "--discard: no node is named %.70q", name)
		}
	}
	for _, w := range m.registered {
		if w.live().HeardAt.IsZero() && !w.isDead() && !slices.Contains(names, w.name) {
			return problem.Errorf(problem.StaleVersion,
				"%s has not sent a heartbeat yet and may have more writes: retry shortly", w.name)
		}
	}
	return nil
}

// longerReplicas returns the reports of the running processes whose journal of the map ends after end, the longest first.
// It leaves out the nodes in discard. A process counts even if it is not registered: it may be a node that was thought
// lost, and whose name a new one has taken.
func (f *facts) longerReplicas(end protocol.Position, discard []string) (longer []protocol.NodeReport) {
	for _, name := range sortedKeys(f.m.nodes) {
		w := f.m.nodes[name]
		if w.isRegistered() && !w.isDead() {
			longer = append(longer, w.report)
		}
		if c, ok := f.m.admission.Claim(name); ok && f.now.Sub(c.HeardAt) <= protocol.AsyncStandbyTimeout {
			longer = append(longer, c.Report)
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

// describeProcess names the process of a report for an operator.
func (m *Monitor) describeProcess(report protocol.NodeReport) string {
	switch {
	case !m.nodes[report.Name].matches(report):
		return "the unregistered " + report.Name + " at " + report.Address
	case m.nodes[report.Name].isAsync():
		return "the follower " + report.Name
	}
	return report.Name
}

// discardFlag returns the flag that names the nodes of the reports, besides those that are named already.
func discardFlag(named []string, reports []protocol.NodeReport) string {
	names := slices.Clone(named)
	for _, report := range reports {
		names = append(names, report.Name)
	}
	slices.Sort(names)
	return "--discard " + strings.Join(slices.Compact(names), ",")
}
