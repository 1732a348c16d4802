package failover

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// watchedNode is what the monitor knows about one node name.
type watchedNode struct {
	m     *Monitor
	name  string
	entry registry.NodeEntry // zero before the node is registered
	// report and heard belong to the registered boot. heard is by the monitor's clock,
	// zero if it was never heard.
	report        protocol.NodeReport
	heard         time.Time
	lastHeartbeat time.Time // heard also counts answers to probes
	probedAt      time.Time // when it was last probed because it sends no heartbeats: see ask
	suspicion     *suspicion
	down          bool
	downAt        time.Time
	suspectedAt   time.Time // if it is down: when the suspicion began
	heardByPeer   peerSight // if it is suspected: which other monitor hears it
	// closedAt is the number of the newest probe when the node's connection closed,
	// until the node is heard again. 0 means that the connection is open.
	closedAt uint64
	// claim is another boot or directory that reports under this name.
	claim         *claim
	proposedEntry registry.NodeEntry // the entry that was last proposed, and when
	proposedAt    time.Time
	// spareRequested means that the history already asks for another machine in its
	// place.
	spareRequested bool
	// missing is since when the node has been silent, without the time in which the
	// monitor could hear no node. Zero means since the monitor started.
	missing  time.Time
	forgetAt time.Time // when the deletion of its entry was last proposed
	reach    reach     // since its last start
	slowest  slowest
	// stalledAt is when it last reported a write that took DiskStall.
	stalledAt time.Time
	// fullSince is since when it has reported a full disk; zero if the disk has room.
	fullSince time.Time
	// ailedAt is when it last reported a full disk, or left a question on a new connection unanswered.
	ailedAt time.Time
}

func (m *Monitor) node(name string) *watchedNode {
	w := m.nodes[name]
	if w == nil {
		w = &watchedNode{m: m, name: name}
		m.nodes[name] = w
	}
	return w
}

// adoptEntry sets the registered entry. If the boot or the directory is new, it takes
// over the report from the claim.
func (w *watchedNode) adoptEntry(e registry.NodeEntry) {
	changed := w.entry.UUID != e.UUID || w.entry.Boot != e.Boot
	w.entry = e
	if !changed {
		return
	}
	w.report, w.heard, w.suspicion, w.down, w.closedAt = protocol.NodeReport{}, time.Time{}, nil, false, 0
	w.reach = reach{}
	w.missing = time.Time{}
	if c := w.claim; c != nil && c.report.UUID == e.UUID && c.report.Boot == e.Boot {
		w.report, w.heard, w.lastHeartbeat, w.missing = c.report, c.heard, c.heard, c.heard
	}
	w.claim = nil
}

// adoptRefused takes over the last report from before the node was registered, if it was
// refused then. Otherwise it would count as silent until the next heartbeat.
func (w *watchedNode) adoptRefused() {
	if n, known := w.m.refused.take(w.entry); known && w.heard.IsZero() && w.matches(n.report) {
		w.report, w.heard = n.report, n.heard
	}
}

// boot returns the registered data directory and boot.
func (w *watchedNode) boot() protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: w.entry.UUID, Boot: w.entry.Boot}
}

func (w *watchedNode) matches(n protocol.NodeReport) bool {
	return w.entry.UUID == n.UUID && w.entry.Boot == n.Boot
}

// whyLastChoice returns why a replica is promoted only if there is no other, or "".
func (w *watchedNode) whyLastChoice(rec protocol.MapConfig) string {
	switch {
	case w.entry.Removed:
		return w.name + " is removed from the cluster"
	case w.entry.Maintenance:
		return w.name + " is in maintenance: end that with client -maintenance " + w.name + "=off"
	case w.report.Stopping:
		return w.name + " is stopping: start it again"
	case rec.IsLeaving(w.entry.UUID):
		return w.name + " is leaving the in-sync set"
	}
	return w.whyDiskFull()
}

// whyWrongCopy returns why the node's data directory is not the copy that is in sync,
// and what to do about it; "" if it is.
func (w *watchedNode) whyWrongCopy(rec protocol.MapConfig) string {
	if rec.Addresses[w.entry.UUID] != w.entry.Address {
		return w.entry.Misplaced(rec)
	}
	known, end := w.entry.Committed[rec.Map], w.report.Map(rec.Map).Position
	if end.Compare(known) < 0 && known.Epoch >= rec.OverrideEpoch {
		return fmt.Sprintf("%s came back with a journal that ends at %s, and everything up to %s was committed before: its data directory is an older copy; bring back the newest one", w.name, end, known)
	}
	return ""
}

// whyUnhealthyOrFull returns why a node cannot hold another copy, and what to do about
// it; "" if it can.
func (w *watchedNode) whyUnhealthyOrFull(id protocol.MapID, now time.Time) string {
	return cmp.Or(w.whyUnhealthy(id, now), w.whyDiskFull())
}

// whyUnhealthy returns why a node cannot take part, and what to do about it; "" if it
// can. A full disk does not count: the node can still answer reads.
func (w *watchedNode) whyUnhealthy(id protocol.MapID, now time.Time) string {
	expiry := w.expiry()
	switch {
	case w.isOldAddressSilent() && w.claim.why != "" && now.Sub(w.claim.heard) <= expiry:
		return w.claim.why // it is set at the claim's next report
	case w.down:
		return w.name + " is down: start it again"
	case w.suspicion != nil && w.suspicion.closed:
		return w.name + " has just closed its connection: wait a moment, until it is known whether it is down"
	case w.heard.IsZero() || now.Sub(w.heard) > expiry:
		return w.name + " has not been heard: check it and its network"
	case w.report.Map(id).IsCorrupt():
		return w.name + " has a damaged journal: another copy is needed"
	case w.report.Disk.Unsynced() >= w.m.cfg.DiskStall:
		return w.name + " waits for its disk: check it"
	}
	return w.whyClosed()
}

// whyDiskFull returns a sentence if the node's disk is full, or "".
func (w *watchedNode) whyDiskFull() string {
	if !w.report.Disk.Full {
		return ""
	}
	return w.name + " has a full disk: make room on it"
}

// isMissing reports whether a node has been silent for so long that a spare replaces
// it. Time in which this monitor was suspended does not count. Nodes in maintenance are
// expected to return.
func (w *watchedNode) isMissing(now time.Time) bool {
	after := time.Duration(w.m.reg.Settings.ReplaceAfter)
	return after > 0 && w.down && !w.entry.Maintenance && now.Sub(later(w.missing, w.m.began)) >= after
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K { return slices.Sorted(maps.Keys(m)) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// followerProbe is how long to wait for a follower's answer to a probe. An encrypted connection
// and a request take four round trips.
const followerProbe = 2 * time.Second

// isFollower reports whether the node is a follower, or waits until it can be registered as one.
func (w *watchedNode) isFollower() bool { return w.entry.Follower || w.report.Follower }

// expiry returns how long the node may be silent before it is suspected.
func (w *watchedNode) expiry() time.Duration {
	d := time.Duration(w.m.reg.Settings.HeartbeatExpiry)
	if w.isFollower() {
		return max(d, protocol.FollowerSilence)
	}
	return d
}

// probeDeadline returns how long to wait for the answer to a probe.
func (w *watchedNode) probeDeadline() time.Duration {
	if w.isFollower() || w.claim != nil && w.claim.report.Follower {
		return followerProbe
	}
	return ProbeDeadline
}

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

// claim is a process that reports under a registered name with another boot or
// directory. It is registered once two things are known: the old process is gone, and
// the new one answers at the address that it reports. Otherwise a delayed heartbeat of
// a dead process could replace the running one, and so could a copy that reports
// another machine's address.
type claim struct {
	report     protocol.NodeReport
	heard      time.Time
	why        string // why it is refused; empty: it is not
	probe      uint64 // the number of the probe under way; 0: none
	sentAt     time.Time
	oldAliveAt time.Time // when the old process was found running
	oldSilent  bool      // the old address neither accepts nor refuses connections
	oldGone    bool      // the old address refuses connections
	probedNew  bool      // the probe went to the claim's own address
	confirmed  bool      // the claim has answered at its own address
}

// claimTimeout is how long to wait for such a probe before the next. It is also how
// long a claim is refused after the old process was found running.
const claimTimeout = time.Second

// checkClaim registers a claim if its name is free. Otherwise it probes whether the old
// process is gone.
func (w *watchedNode) checkClaim(now time.Time) error {
	c := w.claim
	if err := w.m.reg.RefuseRemoved(w.name, c.report.UUID); err != nil {
		return err
	}
	if err := c.report.Program.CheckLevel(w.name, w.m.reg.Level); err != nil {
		return err
	}
	switch {
	case !w.m.reg.MayBring(registry.Register{Node: registry.NodeEntry{UUID: c.report.UUID}, Empty: c.report.IsEmpty(), Cluster: c.report.Cluster, Journal: c.report.JournalEpoch()}):
		err := refuseUnknown(w.name)
		if c.report.Cluster == "" {
			return err // it belongs to no cluster, so it has no data
		}
		return w.m.refuseNode(c.report, err, now)
	case w.entry.Name == "" || c.confirmed:
		w.register(c.report, now)
	case c.oldGone || w.down && c.report.UUID != w.entry.UUID:
		// The old process has another directory. So the new one cannot pass for a
		// replica in sync, and it is enough that the old one is down.
		if w.mayProbeClaim(now) {
			c.probe, c.sentAt, c.probedNew = w.probe(c.report.Address), now, true
		}
	case !c.oldAliveAt.IsZero() && now.Sub(c.oldAliveAt) < claimTimeout:
		return problem.Errorf(problem.DuplicateNode, "another process named %s is running at %s: stop it, or give this one another name", w.name, w.entry.Address)
	case w.mayProbeClaim(now):
		c.probe, c.sentAt, c.probedNew = w.probe(w.entry.Address), now, false
	}
	if c.oldSilent {
		return problem.Errorf(problem.DuplicateNode, "%s is registered at %s, where connections are neither accepted nor refused, so that its old process may be alive: start this one at that address; or, if its data directory was moved and no other machine has it any more, confirm that with client -moved %s", w.name, w.entry.Address, w.name)
	}
	return nil
}

// mayProbeClaim reports whether no answer to the claim's last probe is to be expected any more.
func (w *watchedNode) mayProbeClaim(now time.Time) bool {
	return w.claim.probe == 0 || now.Sub(w.claim.sentAt) >= max(claimTimeout, w.probeDeadline()+ProbeDeadline)
}

func (w *watchedNode) claimAnswered(outcome ProbeOutcome, answered protocol.NodeReport, now time.Time) {
	c := w.claim
	c.probe, c.oldSilent = 0, false
	itself := outcome == ProbeAnswered && answered.UUID == c.report.UUID && answered.Boot == c.report.Boot
	switch {
	case itself:
		c.confirmed = true
		w.register(c.report, now)
	case c.probedNew: // the claim's process does not answer there
		c.oldGone = false
	case outcome == ProbeRefused:
		if c.oldGone = c.report.Address != w.entry.Address; c.oldGone {
			c.probe, c.sentAt, c.probedNew = w.probe(c.report.Address), now, true
		}
	case outcome == ProbeAnswered:
		c.oldAliveAt = now
		w.m.log(LogWarn, w.name, "second process refused, the registered one is running", c.report.Boot.String())
	default: // it may still be running
		c.oldSilent = true
	}
}

// isOldAddressSilent reports whether the data directory, or a copy of it, runs at
// another address while the registered address does not respond at all. Only an
// operator can tell which of the two it is.
func (w *watchedNode) isOldAddressSilent() bool {
	c := w.claim
	return w.down && c != nil && c.oldSilent && c.report.UUID == w.entry.UUID
}

// register proposes the entry of a node, at most once per ProposeAgain.
func (w *watchedNode) register(n protocol.NodeReport, now time.Time) {
	e := entryOf(n)
	if !w.m.leader || (w.proposedEntry.UUID == e.UUID && w.proposedEntry.Boot == e.Boot && w.proposedEntry.Address == e.Address && now.Sub(w.proposedAt) < w.m.cfg.ProposeAgain) {
		return
	}
	w.proposedEntry, w.proposedAt = e, now
	w.m.emit(Effect{Kind: EffectPropose, Node: n.Name, Command: registry.Command{Register: w.registration(n)}})
}

func (w *watchedNode) registration(n protocol.NodeReport) *registry.Register {
	entry := entryOf(n)
	entry.Follower = w.follows(n)
	return &registry.Register{
		Node:  entry,
		Epoch: n.Epoch(), Empty: n.IsEmpty(), Over: new(w.boot()),
		Cluster: n.Cluster, Journal: n.JournalEpoch(), Committed: w.m.upkeep.committed(),
	}
}

func entryOf(n protocol.NodeReport) registry.NodeEntry {
	return registry.NodeEntry{Name: n.Name, UUID: n.UUID, Boot: n.Boot, Address: n.Address, Priority: n.Priority, Program: n.Program.Bounded()}
}
