package failover

import (
	"fmt"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover/internal/detector"
	"understudy.example/pkg/protocol/registry"
)

const (
	// minProbeTimeout is how long to wait for the response to a probe, unless the heartbeat expiry allows more.
	minProbeTimeout = 100 * time.Millisecond
	// asyncStandbyProbeTimeout is the same for a follower, which may be far away. An encrypted connection and a request
	// take four round trips.
	asyncStandbyProbeTimeout = 2 * time.Second
	// partitionTimeout is how long a node may answer probes without sending heartbeats, before it counts as unable to
	// reach this monitor.
	partitionTimeout = 2 * time.Second
	// leadTransferTimeout is how long a transfer of the leadership may take. After it, this monitor decides itself.
	leadTransferTimeout = 500 * time.Millisecond
)

func detectorConfig(cfg Config, s protocol.Settings) detector.Config {
	return detector.Config{
		HeartbeatInterval: time.Duration(s.HeartbeatInterval),
		Expiry:            time.Duration(s.HeartbeatExpiry),
		RemoteExpiry:      protocol.AsyncStandbyTimeout,
		Retries:           s.Retries,
		RetryInterval:     time.Duration(s.RetryInterval),
		FastRetryInterval: cfg.FastProbeInterval,
		PauseThreshold:    cfg.SuspensionTimeout,
	}
}

// live returns the failure detector's status of the node.
func (w *watchedNode) live() detector.Status {
	if w.isStandIn() {
		return detector.Status{HeardAt: w.standInHeardAt}
	}
	return w.m.detector.Status(w.name)
}

func (w *watchedNode) isDead() bool    { return w.live().State == detector.Dead }
func (w *watchedNode) isSuspect() bool { return w.live().State == detector.Suspect }

// ConnClosed handles the end of a node's heartbeat connection. The node is suspected at once, but only failed probes
// declare it down.
func (m *Monitor) ConnClosed(name string, incarnation protocol.Incarnation, now time.Time) {
	w := m.nodes[name]
	if w != nil && w.isRegistered() && w.entry.Incarnation == incarnation && m.detector.ConnClosed(name, now) {
		w.tick(now)
		m.tickDue = true
	}
}

// ProbeOutcome says how a probe has ended.
type ProbeOutcome uint8

// The outcomes of a probe.
const (
	ProbeResponded ProbeOutcome = iota // a process has answered; its report says which boot it is
	ProbeRefused                       // no process listens at the address
	ProbeSilent                        // there was no answer in time
)

// ProbeDone handles the outcome of an [EffectProbe]. answer is used only if the outcome is [ProbeResponded].
func (m *Monitor) ProbeDone(name string, number uint64, outcome ProbeOutcome, report protocol.NodeReport, now time.Time) {
	w := m.nodes[name]
	if w == nil {
		return
	}
	m.tickDue = true
	if m.admission.OwnsProbe(name, number) {
		var response *protocol.NodeReport
		if outcome == ProbeResponded {
			response = &report
		}
		m.takeStep(name, m.admission.ProbeDone(m.cluster(), name, response, outcome == ProbeRefused, now), now)
		return
	}
	if outcome == ProbeResponded {
		// An answer of the registered boot ends the suspicion here. That of another boot is a claim, and counts as a
		// failed probe below. A newcomer that waits answers each poll, and is logged once among the refused nodes.
		err := m.HeardResponse(report, number, now)
		if err != nil && !m.admission.IsReplacement(m.cluster(), name, report) {
			m.log(LogWarn, name, "probe answered by another process", err.Error())
		}
	}
	failure := detector.NoResponse
	switch {
	case outcome == ProbeResponded && w.isStaleResponse(report, number):
		failure = detector.Stale
	case outcome == ProbeRefused:
		failure = detector.Refused
	}
	if m.detector.ProbeFailed(name, number, failure, now) {
		w.tick(now)
		m.decide(now)
	}
}

// NextProbeNumber returns the next number for a probe. The caller takes one before it sends a request of its own to a
// node, and passes it to [Monitor.HeardResponse] with the answer.
func (m *Monitor) NextProbeNumber() uint64 { return m.detector.NextProbeID() }

// GetsHeartbeats reports whether the named node has sent this monitor a heartbeat within three expiries, on a
// connection that is still open. Answers to probes do not count.
//
// The caller sends the configurations of all maps to a node that sends no heartbeats. So one expiry would be too
// short: these messages would make the heartbeats of an overloaded node later still.
func (m *Monitor) GetsHeartbeats(name string, now time.Time) bool {
	w := m.nodes[name]
	return w != nil && !w.live().Disconnected && now.Sub(w.live().HeartbeatAt) <= 3*w.expiry()
}

// tick runs the failure detector for the node and carries out its action.
func (w *watchedNode) tick(now time.Time) {
	if !w.isRegistered() || w.m.reg.Cluster == "" {
		return
	}
	timeout := w.m.reg.Settings.ProbeTimeout(w.probeTimeout())
	switch action := w.m.detector.Check(w.name, timeout, now); {
	case action.Died:
		w.declareDown(now)
	case action.Attempt > 0:
		w.probeSuspect(action, timeout, now)
	case action.Probe != 0:
		w.probe(action.Probe, w.entry.Address)
		w.queryPeers()
	}
}

// probeSuspect logs and sends a probe of a suspect. The first one also prepares for a failover.
func (w *watchedNode) probeSuspect(action detector.Action, timeout time.Duration, now time.Time) {
	text := "heartbeat expired, retrying"
	if w.live().PortClosed {
		text = "heartbeat connection lost, retrying"
	}
	w.m.emit(Effect{
		Kind: EffectLog, Level: w.absenceLevel(LogWarn), Node: w.name, Text: text,
		Detail: w.describeSilence(now), Retry: action.Attempt, Retries: w.m.reg.Settings.Retries,
	})
	w.sendRetry(action.Probe, timeout)
	if action.Attempt == 1 {
		w.probeCandidates()
		w.testStandbyDisks()
		w.heardByPeer = peerContact{}
	}
	w.queryPeers()
}

// sendRetry has the caller probe a suspect.
func (w *watchedNode) sendRetry(id uint64, timeout time.Duration) {
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: w.entry.Address, Probe: id, Timeout: timeout})
}

// probeCandidates probes the in-sync standbys of the maps whose primary is on this node. If the node is then declared
// down, the monitor already knows which of them are up. One probe of a standby's node is enough for all of its maps.
func (w *watchedNode) probeCandidates() {
	for _, other := range w.standbyNodes() {
		other.probe(w.m.NextProbeNumber(), other.entry.Address)
	}
}

// testStandbyDisks has the standbys of this node's primaries test their disks, because one may be promoted soon. In an
// idle cluster their last write can be a minute old. No decision waits for the results: a standby whose disk fails at
// its promotion is replaced like any other primary.
func (w *watchedNode) testStandbyDisks() {
	if !w.m.leader {
		return
	}
	for _, other := range w.standbyNodes() {
		w.m.emit(Effect{Kind: EffectTestDisk, Node: other.name, Address: other.entry.Address})
	}
}

// standbyNodes returns the nodes with in-sync standbys of the maps whose primary is on this node.
func (w *watchedNode) standbyNodes() (nodes []*watchedNode) {
	candidates := map[protocol.UUID]bool{}
	for _, config := range w.m.reg.Maps {
		if config.Primary.UUID == w.entry.UUID {
			for _, u := range config.InSync {
				candidates[u] = true
			}
		}
	}
	for _, other := range w.m.registered {
		if other != w && candidates[other.entry.UUID] {
			nodes = append(nodes, other)
		}
	}
	return nodes
}

// probe has the caller send a probe for which no failover waits, so it gets a longer timeout than sendRetry.
func (w *watchedNode) probe(id uint64, address string) {
	timeout := w.m.reg.Settings.RequestTimeout(w.probeTimeout())
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: address, Probe: id, Timeout: timeout})
}

// declareDown handles the death of a node. For each map whose primary is on it, it begins the report of a failover. The
// failover itself is left to the rules, which also log it.
func (w *watchedNode) declareDown(now time.Time) {
	w.m.housekeeping.storeWanted = true
	isPrimary := false
	for id, config := range w.m.reg.Maps {
		if config.Primary.UUID != w.entry.UUID || config.Epoch == 0 {
			continue
		}
		isPrimary = true
		if watched := w.m.watchMap(id); watched.plan == nil { // A plan has a report already.
			watched.report = &Failover{
				Map: id, Kind: registry.KindFailover, From: w.name, Cause: causeDown,
				LastHeard: later(w.live().HeardAt, w.m.detector.ListeningSince()), Suspected: w.live().SuspectedAt, Declared: now,
			}
		}
	}
	if !isPrimary {
		w.m.log(w.absenceLevel(LogWarn), w.name, "node down", w.describeSilence(now))
	}
}

// isStaleResponse reports whether the registered boot has answered a probe that was sent before its connection closed.
// The process may have died since.
func (w *watchedNode) isStaleResponse(response protocol.NodeReport, probe uint64) bool {
	return w.matches(response) && w.m.detector.IsStale(w.name, probe)
}

// expiry returns how long the node may be silent before it is suspected.
func (w *watchedNode) expiry() time.Duration { return w.m.detector.Expiry(w.isAsync()) }

// probeTimeout returns the shortest timeout for a probe of the node.
func (w *watchedNode) probeTimeout() time.Duration {
	claim, _ := w.m.admission.Claim(w.name)
	return w.probeTimeoutWith(claim.Report)
}

// probeTimeoutWith is probeTimeout while the process of claim reports under the node's name.
func (w *watchedNode) probeTimeoutWith(claim protocol.NodeReport) time.Duration {
	if w.isAsync() || claim.Async {
		return asyncStandbyProbeTimeout
	}
	return minProbeTimeout
}

// absenceLevel returns the level for a log line about the node's absence. It lowers level to LogInfo if the absence is
// normal: the node was never heard, as while a cluster starts, or it has announced its stop. w may be nil.
func (w *watchedNode) absenceLevel(level LogLevel) LogLevel {
	if w != nil && (w.live().HeardAt.IsZero() || w.report.Stopping) {
		return LogInfo
	}
	return level
}

func (w *watchedNode) describeSilence(now time.Time) string {
	if w.live().HeardAt.IsZero() {
		return "no heartbeat since this monitor started"
	}
	return "last seen " + now.Sub(w.live().HeardAt).Round(time.Millisecond).String() + " ago"
}

// partitionedAt returns when the node begins to count as unable to reach this monitor, if it sends no heartbeat before.
func (w *watchedNode) partitionedAt() time.Time {
	since := later(w.live().HeartbeatAt, w.m.detector.GraceStart())
	if w.isAsync() {
		return since.Add(protocol.AsyncStandbyTimeout)
	}
	return since.Add(partitionTimeout)
}

// peerContact says when another monitor last heard a node, by this monitor's clock.
type peerContact struct {
	peer    string
	heardAt time.Time
}

// queryPeers has the leader ask the other monitors whether they hear the node, if that is a primary. The suspicion does
// not wait for the answers.
func (w *watchedNode) queryPeers() {
	for _, config := range w.m.reg.Maps {
		if w.m.leader && config.Epoch > 0 && config.Primary.UUID == w.entry.UUID {
			w.m.emit(Effect{Kind: EffectQueryPeers, Node: w.name})
			return
		}
	}
}

// PeerContact handles an answer to [EffectQueryPeers]: how long ago the monitor peer heard the node.
func (m *Monitor) PeerContact(peer, node string, ago time.Duration, now time.Time) {
	w := m.nodes[node]
	if w == nil {
		return
	}
	if heardAt := now.Add(-ago); heardAt.After(w.heardByPeer.heardAt) {
		w.heardByPeer = peerContact{peer, heardAt}
		m.decide(now)
	}
}

// betterLeader returns the monitor that still hears the primary if this one does not, or "". The fault is then
// probably this monitor's, and a transfer of the leadership spares the clients a failover. If a recent transfer has
// left this monitor as the leader, it returns "", so that the failover is not held up again.
func (f *facts) betterLeader() string {
	if at := f.m.leadTransferAt; !at.IsZero() {
		if ago := f.now.Sub(at); ago >= leadTransferTimeout && ago < f.m.cfg.LeadTransferInterval {
			return ""
		}
	}
	var heardHere time.Time
	switch p := f.primary; {
	case f.cause == causeDown && !p.live().HeardAt.IsZero():
		heardHere = p.live().HeardAt
	case f.cause == "" && p != nil && !f.now.Before(p.partitionedAt()):
		heardHere = later(p.live().HeartbeatAt, f.m.detector.GraceStart())
	default:
		return ""
	}
	if contact := f.primary.heardByPeer; contact.peer != "" && f.isClearlyLater(contact.heardAt, heardHere) {
		return contact.peer
	}
	return ""
}

// isClearlyLater reports whether another process has heard the primary later than this monitor. Nodes send heartbeats
// to the monitors in turn, so a small difference proves nothing.
func (f *facts) isClearlyLater(heardThere, heardHere time.Time) bool {
	return heardThere.Sub(heardHere) > 2*time.Duration(f.m.reg.Settings.HeartbeatInterval)
}

// transferLead transfers the leadership to the monitor that hears the primary.
func (d *decision) transferLead() {
	f := d.facts
	if !d.m.leadTransferAt.IsZero() && f.now.Sub(d.m.leadTransferAt) < leadTransferTimeout {
		return // The transfer is under way.
	}
	to := f.betterLeader()
	d.m.leadTransferAt = f.now
	name := f.primary.name
	why := fmt.Sprintf("this monitor does not hear %s, and monitor %s does: "+
		"that monitor leads from now on, and there is no failover", name, to)
	d.log(LogWarn, name, "transferring leadership", why)
	note := &registry.HistoryEvent{Kind: "leader-deaf", Map: f.id, Epoch: f.config.Epoch, Node: name, Detail: why}
	d.m.emit(Effect{Kind: EffectTransferLead, Map: f.id, Peer: to, Command: registry.Command{Note: note}})
}
