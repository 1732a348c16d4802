package failover

import (
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// MaxRefused bounds the refused nodes that a monitor remembers. The one that was
	// silent for longest is dropped first.
	MaxRefused = 64
	// refusedKeptFor is how long a refused node is remembered after its last report. An
	// adoption must know about every node that was there.
	refusedKeptFor = 10 * time.Minute
	// refusedFreshFor is how recent its last report must be for the node to count as
	// running.
	refusedFreshFor = time.Second
)

// refusedNode is a node that this monitor refuses. If the registry is lost, the refused
// nodes with a journal are what an adoption rebuilds it from.
type refusedNode struct {
	report protocol.NodeReport
	heard  time.Time
	why    string
}

// placeOf identifies a data directory together with its address, so that copies at
// other addresses stay apart.
func placeOf(n protocol.NodeReport) string { return string(n.UUID) + "@" + n.Address }

// refusedNodes has the refused nodes, by directory and address: see placeOf.
type refusedNodes map[string]refusedNode

// refuseNode refuses a node, and remembers its newest report.
func (m *Monitor) refuseNode(n protocol.NodeReport, err error, now time.Time) error {
	if isNew := m.refused.add(refusedNode{n, now, err.Error()}); isNew {
		m.log(LogWarn, n.Name, "node refused", err.Error())
	}
	return err
}

// add stores a node, and reports whether it was not known. It makes room for it.
func (r refusedNodes) add(n refusedNode) (isNew bool) {
	place := placeOf(n.report)
	old, known := r[place]
	if known && n.report.Boot.Count < old.report.Boot.Count {
		return false // a delayed report of an earlier boot
	}
	if !known {
		maps.DeleteFunc(r, func(_ string, s refusedNode) bool { return n.heard.Sub(s.heard) > refusedKeptFor })
		for len(r) >= MaxRefused {
			delete(r, slices.MinFunc(sortedKeys(r), func(a, b string) int { return r[a].heard.Compare(r[b].heard) }))
		}
	}
	r[place] = n
	return !known
}

// refuseForeign returns the refusal of a node of another cluster. If this registry is
// unused, it explains how to rebuild a lost one.
func (c *cluster) refuseForeign(n protocol.NodeReport) error {
	text := "point it at its own monitors, or give it an empty data directory"
	if !c.reg.InUse() {
		text = "if this registry is new because the old one was lost, have it rebuilt from the nodes with client -adopt; else " + text
	}
	return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s and this monitor to %s: %s", n.Name, n.Cluster, c.reg.Cluster, text)
}

// take removes a node that is registered now.
func (r refusedNodes) take(e registry.NodeEntry) (n refusedNode, known bool) {
	place := placeOf(protocol.NodeReport{UUID: e.UUID, Address: e.Address})
	n, known = r[place]
	delete(r, place)
	return n, known
}

// withData returns a refused node that is running and has taken part in an epoch, if there is
// one. Its cluster may have lost its registry. Its own journal may be empty, but other nodes
// then have records.
func (r refusedNodes) withData(now time.Time) (protocol.NodeReport, bool) {
	for _, place := range sortedKeys(r) {
		n := r[place]
		if (!n.report.IsEmpty() || n.report.Epoch() > 0) && now.Sub(n.heard) <= refusedFreshFor {
			return n.report, true
		}
	}
	return protocol.NodeReport{}, false
}

// whyBirthHeld returns why a new map must not get a primary yet, because the registry of
// an existing map may have been lost; "" if it can.
func (s *facts) whyBirthHeld() string {
	if s.rec.Epoch > 0 {
		return ""
	}
	n, there := s.refused.withData(s.now)
	switch {
	case !there && s.reg.Held == nil:
		return ""
	case !there:
		return s.reg.Held.Detail()
	case n.Cluster == s.reg.Cluster:
		return refuseUnknown(n.Name).Error()
	}
	return s.refuseForeign(n).Error()
}

func (s *decision) holdBirth() {
	s.refuse(LogError, s.whyBirthHeld())
	if n, there := s.refused.withData(s.now); there && s.reg.Held == nil {
		s.propose(registry.Command{Hold: &registry.Hold{Node: n.Name, Cluster: n.Cluster}})
	}
}

// refuseUnknown returns the refusal of a node whose journal was written under another
// registry of the same cluster.
func refuseUnknown(name string) error {
	return problem.Errorf(problem.RegistryBehind, "%s has a journal that this registry does not know: if the registry is an old copy, bring back the newest one, or have it rebuilt from the nodes with client -adopt", name)
}
