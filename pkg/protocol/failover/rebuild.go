package failover

import (
	"maps"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover/internal/rebuild"
	"understudy.example/pkg/protocol/registry"
)

// AdoptOrder is an operator's request for a registry rebuild.
type AdoptOrder = rebuild.Request

// Adopt checks an order for an adoption. It returns the command that rebuilds the registry, or a refusal.
func (m *Monitor) Adopt(o AdoptOrder, now time.Time) (*registry.Adopt, error) {
	if err := m.checkReady(now); err != nil {
		return nil, err
	}
	return rebuild.Plan(m.reg, m.Witnesses(now), o)
}

// Witness is a process that has reported to this monitor, with its last report.
type Witness = rebuild.NodeEvidence

// Witnesses returns the processes that this monitor has heard, in the order of their names. Several can have one name.
func (m *Monitor) Witnesses(now time.Time) []Witness {
	var witnesses []Witness
	add := func(report protocol.NodeReport, heardAt time.Time, down bool, refusal string) {
		ago := now.Sub(heardAt)
		witnesses = append(witnesses, Witness{
			NodeReport: report, Ago: ago, Running: !down && ago <= runningTimeoutOf(report), Rejection: refusal,
		})
	}
	for _, name := range sortedKeys(m.nodes) {
		w := m.nodes[name]
		if w.isRegistered() && !w.live().HeardAt.IsZero() {
			add(w.report, w.live().HeardAt, w.isDead(), "")
		}
		c := w.claim
		if c == nil {
			continue
		}
		// A mere restart of the registered node is left out, unless its program is too old to be registered.
		isRestart := locationOf(c.report) == locationOf(w.report) && c.report.Program.Level >= m.UsedLevel()
		if _, refused := m.refused[locationOf(c.report)]; !isRestart && !refused {
			add(c.report, c.heardAt, false, c.refusal)
		}
	}
	for _, location := range sortedKeys(m.refused) {
		node := m.refused[location]
		add(node.report, node.heardAt, false, node.refusal)
	}
	slices.SortStableFunc(witnesses, func(a, b Witness) int { return strings.Compare(a.Name, b.Name) })
	return witnesses
}

const (
	// MaxRefused bounds the refused nodes that a monitor remembers. The one that was silent for longest is dropped first.
	MaxRefused = 64
	// refusedTimeout is how long a refused node is at least remembered after its last report, if there is room. An
	// adoption must know of the nodes that have stopped, too.
	refusedTimeout = 10 * time.Minute
	// runningTimeout is how old the last report of a witness or a refused node may be for it to count as running.
	runningTimeout = time.Second
)

// runningTimeoutOf returns how long the process of a report counts as running after that report. A follower reports
// less often than once in a runningTimeout, and an adoption that left it out could lose the longest journal.
func runningTimeoutOf(report protocol.NodeReport) time.Duration {
	if report.Follower {
		return protocol.FollowerSilence
	}
	return runningTimeout
}

// refusedNode is a node that this monitor does not register. A new registry refuses all nodes of the lost one, so their
// reports are what an adoption works from.
type refusedNode struct {
	report  protocol.NodeReport
	heardAt time.Time
	refusal string
}

// refusedNodes has the refused nodes by their location: see locationOf.
type refusedNodes map[string]refusedNode

// locationOf identifies a data directory together with its address, so that copies at other addresses stay apart.
func locationOf(report protocol.NodeReport) string { return string(report.UUID) + "@" + report.Address }

// refuseNode remembers the report of a refused node, logs the refusal the first time, and returns err.
func (m *Monitor) refuseNode(report protocol.NodeReport, err error, now time.Time) error {
	if isNew := m.refused.add(refusedNode{report, now, err.Error()}); isNew {
		m.logRejection(report.Name, "node refused", err.Error())
	}
	return err
}

// foreignNodeError returns the refusal of a node of another cluster. If this registry is unused, it explains how to
// rebuild a lost one.
func (m *Monitor) foreignNodeError(report protocol.NodeReport) error {
	advice := "point it at its own monitors, or give it an empty data directory"
	if !m.reg.InUse() {
		advice = "if this registry is new because the old one was lost, " +
			"have it rebuilt from the nodes with understudy cluster recover --reason TEXT; else " + advice
	}
	return problem.Errorf(problem.WrongCluster,
		"%s belongs to cluster %s and this monitor to %s: %s", report.Name, report.Cluster, m.reg.Cluster, advice)
}

// unknownJournalError returns the refusal of a node whose journal was written under another state of the registry.
func unknownJournalError(name string) error {
	return problem.Errorf(problem.RegistryBehind,
		"%s has a journal that this registry does not know: if the registry is an old copy, "+
			"bring back the newest one, or have it rebuilt from the nodes with understudy cluster recover", name)
}

// add stores a node, and reports whether it is new. It drops old nodes to make room.
func (r refusedNodes) add(node refusedNode) (isNew bool) {
	location := locationOf(node.report)
	old, known := r[location]
	if known && node.report.Boot.Count < old.report.Boot.Count {
		return false // This is a delayed report of an earlier boot.
	}
	if !known {
		maps.DeleteFunc(r, func(_ string, other refusedNode) bool { return node.heardAt.Sub(other.heardAt) > refusedTimeout })
		for len(r) >= MaxRefused {
			delete(r, slices.MinFunc(sortedKeys(r), func(a, b string) int { return r[a].heardAt.Compare(r[b].heardAt) }))
		}
	}
	r[location] = node
	return !known
}

// take removes and returns the node that is registered now with this entry.
func (r refusedNodes) take(entry registry.NodeEntry) (node refusedNode, ok bool) {
	location := locationOf(protocol.NodeReport{UUID: entry.UUID, Address: entry.Address})
	node, ok = r[location]
	delete(r, location)
	return node, ok
}

// findWithData returns a refused node that is running and has taken part in an epoch, if there is one. Its cluster may
// have lost its registry. Its own journal may be empty, but other nodes then have records.
func (r refusedNodes) findWithData(now time.Time) (protocol.NodeReport, bool) {
	for _, location := range sortedKeys(r) {
		node := r[location]
		if (!node.report.IsEmpty() || node.report.Epoch() > 0) && now.Sub(node.heardAt) <= runningTimeoutOf(node.report) {
			return node.report, true
		}
	}
	return protocol.NodeReport{}, false
}
