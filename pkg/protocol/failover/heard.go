package failover

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Heard handles a heartbeat. It refuses nodes of other clusters, boots that were
// replaced, a second process under a name in use, and impossible epochs or versions.
func (m *Monitor) Heard(n protocol.NodeReport, now time.Time) error {
	if w := m.nodes[n.Name]; w != nil && w.matches(n) {
		m.tickDue = m.tickDue || !now.Before(w.cutOffFrom()) // its heartbeats arrive again
		w.lastHeartbeat = now
	}
	return m.hear(n, now)
}

// HeardAnswer handles a node's answer to a probe. It ignores answers to probes from
// before the node's connection closed: such an answer may arrive late, after the
// process has died.
func (m *Monitor) HeardAnswer(n protocol.NodeReport, question uint64, now time.Time) error {
	if w := m.nodes[n.Name]; w != nil && w.isOutdated(n, question) {
		return nil
	}
	return m.hear(n, now)
}

// hear handles a report from a heartbeat or from the answer to a probe.
func (m *Monitor) hear(n protocol.NodeReport, now time.Time) error {
	if err := n.CheckPossible(now); err != nil {
		return err
	}
	n.Maps = byMap(n.Maps)
	switch {
	case m.reg.Cluster == "":
		// This monitor has no registry yet. Keep the report until it has.
		m.node(n.Name).claim = &claim{report: n, heard: now}
		return nil
	case n.Cluster != "" && n.Cluster != m.reg.Cluster && (n.Cluster != m.reg.Former || !n.IsEmpty()):
		m.tickDue = true
		return m.refuseNode(n, m.refuseForeign(n), now)
	case n.Cluster == "" && n.StrayMonitors > 0 && !m.reg.InUse():
		// Several new registries could each form a cluster of the same nodes.
		return m.refuseNode(n, problem.Errorf(problem.WrongCluster, "%s was given more monitors than belong to this cluster: start all monitors with the same -peers and empty data directories, or give the nodes only those that belong together", n.Name), now)
	}
	if m.firstHeard.IsZero() {
		m.firstHeard = now
	}
	w := m.node(n.Name)
	if w.entry.Name != "" && w.matches(n) {
		w.hear(n, now)
		return nil
	}
	m.tickDue = true
	if w.entry.Name != "" && w.entry.HasReplaced(n.UUID, n.Boot) {
		return w.entry.RefuseReplaced(n.Boot)
	}
	if w.claim == nil || w.claim.report.UUID != n.UUID || w.claim.report.Boot != n.Boot {
		w.claim = &claim{}
	}
	w.claim.report, w.claim.heard, w.claim.why = n, now, ""
	err := w.checkClaim(now)
	if err != nil {
		w.claim.why = err.Error()
	}
	return err
}

func (w *watchedNode) isOutdated(n protocol.NodeReport, question uint64) bool {
	return w.matches(n) && question <= w.closedAt
}

func (w *watchedNode) hear(n protocol.NodeReport, now time.Time) {
	if silence := w.m.totalSilence(now); silence > 0 && !n.Follower {
		w.m.log(LogInfo, w.name, "no node was heard for a while, waiting for heartbeats before judging any", "")
		w.m.learn("heard no node for a while", silence, now)
		w.m.tickDue = true
	}
	if w.suspicion != nil && w.suspicion.sent > 0 {
		w.m.log(LogInfo, w.name, "node heard again, suspicion cleared", "")
	}
	if w.down {
		w.m.changedAt = now
		w.m.log(LogInfo, w.name, "node is back", fmt.Sprintf("after %s", now.Sub(w.downAt).Round(time.Millisecond)))
	}
	news, changed := w.saysNew(n), w.changedMaps(n)
	w.report, w.heard, w.suspicion, w.down, w.spareRequested, w.closedAt = n, now, nil, false, false, 0
	w.missing = now
	w.slowest.note(n.LongestBusy(), now)
	if n.LongestBusy() >= w.m.cfg.DiskStall {
		w.stalledAt = now
	}
	if n.Disk.Full {
		w.ailedAt = now
	}
	w.fullSince = sinceWhen(n.Disk.Full, w.fullSince, now)
	w.m.upkeep.hear(n, now)
	if w.claim != nil {
		w.claim.confirmed = false // the registered process is still running, or was a moment ago
	}
	for _, g := range w.m.allMaps {
		if g.failover != nil && g.failover.From == w.name && g.failover.Epoch == 0 {
			g.failover = nil // it was declared down, but no replica was promoted
		}
	}
	if w.differs(n) {
		w.register(n, now)
	}
	if news {
		w.m.judge(now)
	} else if len(changed) > 0 {
		w.m.judgeMaps(changed, now) // the next tick judges all others
	}
}

// differs reports whether the entry of the registered boot must change.
func (w *watchedNode) differs(n protocol.NodeReport) bool {
	return n.Address != w.entry.Address || n.Priority != w.entry.Priority || w.follows(n) != w.entry.Follower
}

// follows reports whether a report is to be registered as that of a follower.
func (w *watchedNode) follows(n protocol.NodeReport) bool {
	return n.Follower && (w.entry.Follower && !w.entry.Removed || w.m.reg.MayFollow(w.name) == nil)
}

// saysNew reports whether a report may change a decision for any map, or the displayed state.
// Positions, and when other nodes were heard, are left out: they change all the time,
// and are used only in decisions that another event causes.
func (w *watchedNode) saysNew(n protocol.NodeReport) bool {
	o := w.report
	stalls := func(r protocol.NodeReport) bool { return r.LongestBusy() >= w.m.cfg.DiskStall }
	return w.heard.IsZero() || w.suspicion != nil || w.down || w.spareRequested ||
		w.differs(n) || n.State != o.State || n.Stopping != o.Stopping || n.Disk.Full != o.Disk.Full ||
		stalls(n) || stalls(o) || !slices.Equal(n.Closed, o.Closed) ||
		w.m.reg.Stamps.Knows(n.Stamp) != w.m.reg.Stamps.Knows(o.Stamp)
}

// changedMaps is saysNew for each replica. It returns the maps in order, also those that the node no
// longer has.
func (w *watchedNode) changedMaps(n protocol.NodeReport) (ids []protocol.MapID) {
	before := w.report.Maps
	for i := range n.Maps {
		a := &n.Maps[i]
		for ; len(before) > 0 && before[0].Map < a.Map; before = before[1:] {
			ids = append(ids, before[0].Map)
		}
		if len(before) == 0 || before[0].Map != a.Map {
			ids = append(ids, a.Map)
			continue
		}
		b := &before[0]
		if a.Name != b.Name || a.Epoch != b.Epoch || a.Version != b.Version || a.Serving != b.Serving ||
			a.IsCorrupt() != b.IsCorrupt() {
			ids = append(ids, a.Map)
		}
		before = before[1:]
	}
	for i := range before {
		ids = append(ids, before[i].Map)
	}
	return ids
}

// byMap returns reports in the order of their maps. The caller's list stays as it is.
func byMap(reports []protocol.MapReport) []protocol.MapReport {
	order := func(a, b protocol.MapReport) int { return cmp.Compare(a.Map, b.Map) }
	if slices.IsSortedFunc(reports, order) {
		return reports
	}
	reports = slices.Clone(reports)
	slices.SortStableFunc(reports, order)
	return reports
}
