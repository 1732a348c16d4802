package failover

import (
	"fmt"
	"time"

	"understudy.example/monitor/detector"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// minProbeTimeout is the minimum probe timeout. A long heartbeat expiry raises it.
	minProbeTimeout = 100 * time.Millisecond
	// asyncStandbyProbeTimeout is the minimum for an asynchronous standby, which may be distant. A TLS connection and
	// one request take four round trips.
	asyncStandbyProbeTimeout = 2 * time.Second
	// partitionTimeout is how long a node may respond to probes without sending heartbeats before it is considered
	// unable to reach this monitor.
	partitionTimeout = 2 * time.Second
	// leaderTransferTimeout bounds a leadership transfer. After it expires, this monitor makes the decision itself.
	leaderTransferTimeout = 500 * time.Millisecond
)

func detectorConfig(cfg Config, s protocol.Settings) detector.Config {
	return detector.Config{
		HeartbeatInterval: time.Duration(s.HeartbeatInterval),
		Expiry:            time.Duration(s.HeartbeatExpiry),
		RemoteExpiry:      protocol.AsyncStandbyTimeout,
		Retries:           s.Retries,
		RetryInterval:     time.Duration(s.RetryInterval),
		FastRetryInterval: cfg.FastProbeInterval,
		PauseThreshold:    pauseThreshold(cfg, s),
		// Idle time before a pause is taken for part of it, so this stays short even if the threshold is long.
		IdleInterval: cfg.SuspensionTimeout * 3 / 5,
	}
}

// pauseThreshold returns the gap between events above which the monitor considers itself to have been suspended.
//
// Every pause starts a grace period of one expiry, so with a long expiry, a low threshold would let short stalls block
// decisions indefinitely. A stall that goes unnoticed must be harmless, though. It must neither expire a heartbeat nor,
// if the nodes were paused too, make a disk write look stalled.
func pauseThreshold(cfg Config, s protocol.Settings) time.Duration {
	slack := min(time.Duration(s.HeartbeatExpiry-s.HeartbeatInterval), cfg.StallTimeout)
	return max(cfg.SuspensionTimeout, slack/2)
}

// liveness returns the failure detector's status of the node.
func (w *watchedNode) liveness() detector.Status {
	if w.isPendingReplacement() {
		return detector.Status{LastContact: w.replacementContact}
	}
	return w.m.detector.Status(w.name)
}

func (w *watchedNode) isDead() bool    { return w.liveness().State == detector.Dead }
func (w *watchedNode) isSuspect() bool { return w.liveness().State == detector.Suspect }

// HandleConnClosed handles the closing of a node's heartbeat connection. The node becomes suspect immediately, but is
// declared dead only after failed probes.
func (m *Monitor) HandleConnClosed(name string, incarnation protocol.Incarnation, now time.Time) {
	w := m.nodes[name]
	if w != nil && w.isRegistered() && w.entry.Incarnation == incarnation && m.detector.ConnClosed(name, now) {
		w.tick(now)
		m.tickDue = true
	}
}

// ProbeOutcome is the result of a probe.
type ProbeOutcome uint8

// The outcomes of a probe.
const (
	ProbeResponded ProbeOutcome = iota // a process responded; its report identifies the incarnation
	ProbeRefused                       // the connection was refused
	ProbeTimedOut                      // the probe timed out
)

// HandleProbeResult handles the outcome of an [EffectProbe]. report is used only if outcome is [ProbeResponded].
func (m *Monitor) HandleProbeResult(
	name string, probeID uint64, outcome ProbeOutcome, report protocol.NodeReport, now time.Time,
) {
	w := m.nodes[name]
	if w == nil {
		return
	}
	m.tickDue = true
	if m.admission.OwnsProbe(name, probeID) {
		var response *protocol.NodeReport
		if outcome == ProbeResponded {
			response = &report
		}
		m.runAdmissionStep(name, m.admission.HandleProbeResult(m.cluster(), name, response, outcome == ProbeRefused, now), now)
		return
	}
	if outcome == ProbeResponded {
		// A response from the registered incarnation clears the suspicion here. One from another incarnation is a
		// claim, and counts as a failed probe below. A waiting replacement node responds to every poll, so it is logged
		// only once, as a rejected node.
		err := m.HandleProbeResponse(report, probeID, now)
		if err != nil && !m.admission.IsReplacement(m.cluster(), name, report) {
			m.log(LogWarn, name, "unexpected process responded to probe", err.Error())
		}
	}
	failure := detector.NoResponse
	switch {
	case outcome == ProbeResponded && w.isStaleResponse(report, probeID):
		failure = detector.Stale
	case outcome == ProbeRefused:
		failure = detector.Refused
	}
	if m.detector.ProbeFailed(name, probeID, failure, now) {
		w.tick(now)
		m.decide(now)
	}
}

// NextProbeID allocates a probe ID. The caller obtains one before sending its own request to a node, and passes it
// to [Monitor.HandleProbeResponse] with the response.
func (m *Monitor) NextProbeID() uint64 { return m.detector.NextProbeID() }

// IsReceivingHeartbeats reports whether the named node has sent this monitor a heartbeat within three expiries, on a
// connection that is still open. Probe responses do not count.
//
// The caller pushes all map configurations to a node that sends no heartbeats. A threshold of one expiry would be too
// short, because those messages would further delay the heartbeats of an overloaded node.
func (m *Monitor) IsReceivingHeartbeats(name string, now time.Time) bool {
	w := m.nodes[name]
	return w != nil && !w.liveness().Disconnected && now.Sub(w.liveness().LastHeartbeat) <= 3*w.expiry()
}

// tick runs the failure detector for the node and performs the resulting action.
func (w *watchedNode) tick(now time.Time) {
	if !w.isRegistered() || w.m.reg.Cluster == "" {
		return
	}
	timeout := w.m.reg.Settings.ProbeTimeout(w.probeTimeout())
	switch action := w.m.detector.Check(w.name, timeout, now); {
	case action.DeclaredDead:
		w.declareDown(now)
	case action.Attempt > 0:
		w.probeSuspect(action, timeout, now)
	case action.Probe != 0:
		w.probe(action.Probe, w.entry.Address)
		w.queryPeers()
	}
}

// probeSuspect logs and sends a probe to a suspect. On the first attempt it also prepares for a failover.
func (w *watchedNode) probeSuspect(action detector.Action, timeout time.Duration, now time.Time) {
	text := "heartbeat expired, retrying"
	if w.liveness().PortClosed {
		text = "heartbeat connection lost, retrying"
	}
	w.m.emit(Effect{
		Kind: EffectLog, Level: w.absenceLogLevel(LogWarn), Node: w.name, Text: text,
		Detail: w.describeLastContact(now), Retry: action.Attempt, Retries: w.m.reg.Settings.Retries,
	})
	w.sendRetry(action.Probe, timeout)
	if action.Attempt == 1 {
		w.probeCandidates()
		w.testStandbyDisks()
		w.peerContact = peerContact{}
	}
	w.queryPeers()
}

// sendRetry emits a probe of a suspect.
func (w *watchedNode) sendRetry(id uint64, timeout time.Duration) {
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: w.entry.Address, Probe: id, Timeout: timeout})
}

// probeCandidates probes the in-sync standbys of this node's primaries, so that the monitor already knows which are up
// if the node is declared dead. One probe per node covers all of its maps.
func (w *watchedNode) probeCandidates() {
	for _, other := range w.standbyNodes() {
		other.probe(w.m.NextProbeID(), other.entry.Address)
	}
}

// testStandbyDisks requests a disk test from the standbys of this node's primaries, because one may be promoted soon
// and in an idle cluster its last write can be a minute old. No decision waits for the results: a standby whose disk
// fails on promotion is replaced like any other primary.
func (w *watchedNode) testStandbyDisks() {
	if !w.m.leader {
		return
	}
	for _, other := range w.standbyNodes() {
		w.m.emit(Effect{Kind: EffectTestDisk, Node: other.name, Address: other.entry.Address})
	}
}

// standbyNodes returns the nodes that host in-sync standbys of this node's primaries.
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

// probe emits a probe that is not on the failover path, and therefore has a longer timeout than sendRetry.
func (w *watchedNode) probe(id uint64, address string) {
	timeout := w.m.reg.Settings.RPCTimeout(w.probeTimeout())
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: address, Probe: id, Timeout: timeout})
}

// declareDown handles a node's death by starting a failover report for each of its primaries. The rules perform and log
// the failover itself.
func (w *watchedNode) declareDown(now time.Time) {
	w.m.housekeeping.persistNeeded = true
	isPrimary := false
	for id, config := range w.m.reg.Maps {
		if config.Primary.UUID != w.entry.UUID || config.Epoch == 0 {
			continue
		}
		isPrimary = true
		if watched := w.m.watchMap(id); watched.plan == nil { // A plan already has a report.
			watched.report = &Failover{
				Map: id, Kind: registry.KindFailover, From: w.name, Cause: causeDown,
				LastContact: protocol.MaxTime(w.liveness().LastContact, w.m.detector.TimersStart()),
				SuspectedAt: w.liveness().SuspectedAt, DeclaredDeadAt: now,
			}
		}
	}
	if !isPrimary {
		w.m.log(w.absenceLogLevel(LogWarn), w.name, "node down", w.describeLastContact(now))
	}
}

// isStaleResponse reports whether response is from the registered incarnation, to a probe sent before its connection
// closed. The process may have died since.
func (w *watchedNode) isStaleResponse(response protocol.NodeReport, probe uint64) bool {
	return w.matches(response) && w.m.detector.IsStale(w.name, probe)
}

// expiry returns how long the node may be unresponsive before it becomes suspect.
func (w *watchedNode) expiry() time.Duration { return w.m.detector.Expiry(w.isAsync()) }

// probeTimeout returns the minimum probe timeout for the node.
func (w *watchedNode) probeTimeout() time.Duration {
	claim, _ := w.m.admission.Claim(w.name)
	return w.probeTimeoutWith(claim.Report)
}

// probeTimeoutWith is like probeTimeout, given the report of a process that claims the node's name.
func (w *watchedNode) probeTimeoutWith(claim protocol.NodeReport) time.Duration {
	if w.isAsync() || claim.Async {
		return asyncStandbyProbeTimeout
	}
	return minProbeTimeout
}

// absenceLogLevel returns the log level for a message about the node's absence. It returns LogInfo instead of level if
// the absence is expected: the node has never reported, as during cluster startup, or has announced its shutdown. w may
// be nil.
func (w *watchedNode) absenceLogLevel(level LogLevel) LogLevel {
	if w != nil && (w.liveness().LastContact.IsZero() || w.report.Stopping) {
		return LogInfo
	}
	return level
}

func (w *watchedNode) describeLastContact(now time.Time) string {
	if w.liveness().LastContact.IsZero() {
		return "no heartbeat since this monitor started"
	}
	return "last seen " + now.Sub(w.liveness().LastContact).Round(time.Millisecond).String() + " ago"
}

// partitionedAt returns the time at which the node will be considered unable to reach this monitor, unless a heartbeat
// arrives first.
func (w *watchedNode) partitionedAt() time.Time {
	since := protocol.MaxTime(w.liveness().LastHeartbeat, w.m.detector.GraceStart())
	if w.isAsync() {
		return since.Add(protocol.AsyncStandbyTimeout)
	}
	return since.Add(partitionTimeout)
}

// peerContact is another monitor's last contact with a node, by this monitor's clock.
type peerContact struct {
	peer        string
	lastContact time.Time
}

// queryPeers makes the leader query the other monitors for their last contact with the node, if it hosts a primary.
// Failure detection does not wait for the responses.
func (w *watchedNode) queryPeers() {
	for _, config := range w.m.reg.Maps {
		if w.m.leader && config.Epoch > 0 && config.Primary.UUID == w.entry.UUID {
			w.m.emit(Effect{Kind: EffectQueryPeers, Node: w.name})
			return
		}
	}
}

// HandlePeerContact handles a response to [EffectQueryPeers]. age is the time since monitor peer last had contact with
// the node.
func (m *Monitor) HandlePeerContact(peer, node string, age time.Duration, now time.Time) {
	w := m.nodes[node]
	if w == nil {
		return
	}
	if lastContact := now.Add(-age); lastContact.After(w.peerContact.lastContact) {
		w.peerContact = peerContact{peer, lastContact}
		m.decide(now)
	}
}

// betterLeader returns a monitor that is still in contact with the primary although this one is not, or "". The fault
// is then probably local, and a leadership transfer avoids a failover. It also returns "" if this monitor is still the
// leader after a recent transfer, so that the failover is not delayed again.
func (f *facts) betterLeader() string {
	if at := f.m.leaderTransferAt; !at.IsZero() {
		if age := f.now.Sub(at); age >= leaderTransferTimeout && age < f.m.cfg.LeaderTransferInterval {
			return ""
		}
	}
	var localContact time.Time
	switch p := f.primary; {
	case f.cause == causeDown && !p.liveness().LastContact.IsZero():
		localContact = p.liveness().LastContact
	case f.cause == "" && p != nil && !f.now.Before(p.partitionedAt()):
		localContact = protocol.MaxTime(p.liveness().LastHeartbeat, f.m.detector.GraceStart())
	default:
		return ""
	}
	if contact := f.primary.peerContact; contact.peer != "" && f.isSignificantlyLater(contact.lastContact, localContact) {
		return contact.peer
	}
	return ""
}

// isSignificantlyLater reports whether another process had contact with the primary significantly later than this
// monitor. Nodes send heartbeats to the monitors in turn, so a small difference proves nothing.
func (f *facts) isSignificantlyLater(remoteContact, localContact time.Time) bool {
	return remoteContact.Sub(localContact) > 2*time.Duration(f.m.reg.Settings.HeartbeatInterval)
}

// transferLeadership transfers leadership to the monitor that is in contact with the primary.
func (d *decision) transferLeadership() {
	f := d.facts
	if !d.m.leaderTransferAt.IsZero() && f.now.Sub(d.m.leaderTransferAt) < leaderTransferTimeout {
		return // A transfer is in progress.
	}
	to := f.betterLeader()
	d.m.leaderTransferAt = f.now
	name := f.primary.name
	reason := fmt.Sprintf("this monitor receives no heartbeats from %s, but monitor %s does: "+
		"transferring leadership instead of failing over", name, to)
	d.log(LogWarn, name, "transferring leadership", reason)
	event := &registry.HistoryEvent{
		Kind: registry.KindLeaderTransferred, Map: f.id, Epoch: f.config.Epoch, Node: name, Subject: to,
	}
	d.m.emit(Effect{Kind: EffectTransferLeadership, Map: f.id, Peer: to, Command: registry.Command{RecordEvent: event}})
}
