package failover

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// minProbeTimeout is how long to wait for the response to a probe, unless the heartbeat expiry allows more.
	minProbeTimeout = 100 * time.Millisecond
	// followerProbeTimeout is the same for a follower, which may be far away. An encrypted connection and a request
	// take four round trips.
	followerProbeTimeout = 2 * time.Second
	// downPollInterval is the time between two probes of a node that is down.
	downPollInterval = time.Second
	// cutOffTimeout is how long a node may answer probes without sending heartbeats, before it counts as unable to
	// reach this monitor.
	cutOffTimeout = 2 * time.Second
	// leadTransferTimeout is how long a transfer of the leadership may take. After it, this monitor decides itself.
	leadTransferTimeout = 500 * time.Millisecond
)

// suspicion is the state of a node between the first sign of a failure and the moment when it is declared down.
//
//	      no report for an expiry,                all probes
//	      or the connection closes                have failed
//	up ------------------------------> suspected -------------> down
//
// Any report of the registered boot, in a heartbeat or in the answer to a probe, makes the node up again.
//
// Neither sign is enough by itself. Heartbeats use one connection, which can stall or be reset while the node is well.
// A longer expiry would make that rarer, but every real failover would take as much longer. So the monitor probes the
// node on new connections, Settings.Retries times. It does not wait for one probe to end before it sends the next, so
// their timeouts overlap. After a closed or refused connection the process has probably died, and the probes follow
// each other within milliseconds.
//
// Only an answer of the registered boot counts, because another process may have taken the address. And it counts only
// if the probe was sent after the connection closed. A process can answer, die, and have its answer arrive last. That
// is why probes are numbered.
//
// A wrong result costs a needless failover, but no write: the next epoch stops the old primary, even if that is still
// running. See ../DESIGN.md, sections 1 and 6. For the case that the monitor itself could not hear, see startLearning
// and betterLeader.
type suspicion struct {
	since      time.Time
	connClosed bool          // a connection to the node was refused or closed
	interval   time.Duration // between two probes
	nextProbe  time.Time
	inFlight   []pendingProbe
	sent       int // how many were sent, without those that got a stale answer
	failed     int
}

// pendingProbe is a probe of a suspicion that has no outcome yet.
type pendingProbe struct {
	number   uint64
	deadline time.Time
}

// speedUp shortens the pauses between probes after a connection was refused or closed.
func (s *suspicion) speedUp(interval time.Duration, now time.Time) {
	s.interval = min(s.interval, interval)
	s.connClosed = true
	if next := now.Add(s.interval); next.Before(s.nextProbe) {
		s.nextProbe = next
	}
}

// ConnClosed handles the end of a node's heartbeat connection. The node is suspected at once, but only failed probes
// declare it down.
func (m *Monitor) ConnClosed(name string, boot protocol.Boot, now time.Time) {
	w := m.nodes[name]
	if w == nil || w.entry.Boot != boot {
		return
	}
	w.closedAtProbe, w.disconnected = m.lastProbe, true
	if w.heardAt.IsZero() || w.down {
		return
	}
	w.hasExited = true
	if w.suspicion == nil {
		w.suspicion = &suspicion{since: now, interval: m.cfg.FastProbeInterval, nextProbe: now, connClosed: true}
	} else {
		w.suspicion.speedUp(m.cfg.FastProbeInterval, now)
	}
	w.tick(now)
	m.tickDue = true
}

// ProbeOutcome says how a probe has ended.
type ProbeOutcome uint8

// The outcomes of a probe.
const (
	ProbeAnswered ProbeOutcome = iota // a process has answered; its report says which boot it is
	ProbeRefused                      // no process listens at the address
	ProbeSilent                       // there was no answer in time
)

// ProbeDone handles the outcome of an [EffectProbe]. answer is used only if the outcome is [ProbeAnswered].
func (m *Monitor) ProbeDone(name string, number uint64, outcome ProbeOutcome, answer protocol.NodeReport, now time.Time) {
	w := m.nodes[name]
	if w == nil {
		return
	}
	m.tickDue = true
	if c := w.claim; c != nil && c.probe == number {
		w.claimProbeDone(outcome, answer, now)
		return
	}
	if outcome == ProbeAnswered {
		// An answer of the registered boot ends the suspicion here. That of another boot is a claim, and counts as a
		// failed probe below. A newcomer that waits answers each poll, and is logged once among the refused nodes.
		if err := m.HeardAnswer(answer, number, now); err != nil && !w.isNewcomer(answer) {
			m.log(LogWarn, name, "probe answered by another process", err.Error())
		}
	}
	isDone := func(p pendingProbe) bool { return p.number == number }
	if s := w.suspicion; s != nil && slices.ContainsFunc(s.inFlight, isDone) {
		s.inFlight = slices.DeleteFunc(s.inFlight, isDone)
		switch {
		case outcome == ProbeAnswered && w.isStaleAnswer(answer, number):
			s.sent-- // It proves nothing, so another probe takes its place.
		case outcome == ProbeRefused:
			s.speedUp(m.cfg.FastProbeInterval, now)
			s.failed++
		default:
			s.failed++
		}
		w.tick(now)
		m.decide(now)
	}
}

// NextProbeNumber returns the next number for a probe. The caller takes one before it sends a request of its own to a
// node, and passes it to [Monitor.HeardAnswer] with the answer.
func (m *Monitor) NextProbeNumber() uint64 {
	m.lastProbe++
	return m.lastProbe
}

// GetsHeartbeats reports whether the named node has sent this monitor a heartbeat within three expiries, on a
// connection that is still open. Answers to probes do not count.
//
// The caller sends the configurations of all maps to a node that sends no heartbeats. So one expiry would be too
// short: these messages would make the heartbeats of an overloaded node later still.
func (m *Monitor) GetsHeartbeats(name string, now time.Time) bool {
	w := m.nodes[name]
	return w != nil && !w.disconnected && now.Sub(w.lastHeartbeat) <= 3*w.expiry()
}

// tick begins a suspicion after an expiry, sends the probe that is due, and declares the node down when enough have
// failed.
func (w *watchedNode) tick(now time.Time) {
	if !w.isRegistered() || w.m.reg.Cluster == "" {
		return
	}
	settings := w.m.reg.Settings
	if w.suspicion == nil {
		if w.down || now.Sub(w.silenceStart()) <= w.expiry() {
			w.poll(now)
			return
		}
		w.suspicion = &suspicion{since: now, interval: time.Duration(settings.RetryInterval), nextProbe: now}
	}
	s := w.suspicion
	if s.sent < settings.Retries && !now.Before(s.nextProbe) {
		w.probeSuspect(now)
	}
	if s.failed >= settings.Retries {
		w.declareDown(now)
	}
}

// silenceStart returns when the node's silence began, not counting the time in which the monitor could not hear.
func (w *watchedNode) silenceStart() time.Time {
	return later(later(w.heardAt, w.silentSince), w.m.listeningSince)
}

// probeSuspect logs and sends the next probe of the suspicion.
func (w *watchedNode) probeSuspect(now time.Time) {
	s := w.suspicion
	text := "heartbeat expired, retrying"
	if s.connClosed {
		text = "heartbeat connection lost, retrying"
	}
	s.sent++
	s.nextProbe = now.Add(s.interval)
	w.m.emit(Effect{
		Kind: EffectLog, Level: w.absenceLevel(LogWarn), Node: w.name, Text: text,
		Detail: w.describeSilence(now), Retry: s.sent, Retries: w.m.reg.Settings.Retries,
	})
	timeout := w.m.reg.Settings.ProbeTimeout(w.probeTimeout())
	s.inFlight = append(s.inFlight, pendingProbe{w.probeWithin(w.entry.Address, timeout), now.Add(timeout)})
	if s.sent == 1 {
		w.probeCandidates()
		w.testStandbyDisks()
		w.heardByPeer = peerContact{}
	}
	w.askPeers()
}

// resumeSuspicion continues a suspicion after the monitor was suspended for pause. The probes in flight may have timed
// out because of the pause, so they are resent. They get only their remaining time: with a whole timeout, none would
// ever fail at a monitor that stalls more often than that.
func (w *watchedNode) resumeSuspicion(pause time.Duration, now time.Time) {
	if w.suspicion == nil {
		return
	}
	for i, p := range w.suspicion.inFlight {
		deadline := later(p.deadline.Add(pause), now.Add(w.m.cfg.FastProbeInterval))
		w.suspicion.inFlight[i] = pendingProbe{w.probeWithin(w.entry.Address, deadline.Sub(now)), deadline}
	}
}

// probeCandidates probes the in-sync standbys of the maps whose primary is on this node. If the node is then declared
// down, the monitor already knows which of them are up. One probe of a standby's node is enough for all of its maps.
func (w *watchedNode) probeCandidates() {
	for _, other := range w.standbyNodes() {
		other.probe(other.entry.Address)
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

// probe has the caller send a probe to an address, and returns its number. No failover waits for its timeout.
func (w *watchedNode) probe(address string) uint64 {
	return w.probeWithin(address, w.m.reg.Settings.RequestTimeout(w.probeTimeout()))
}

// probeWithin is probe with an explicit timeout.
func (w *watchedNode) probeWithin(address string, timeout time.Duration) uint64 {
	number := w.m.NextProbeNumber()
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: address, Probe: number, Timeout: timeout})
	return number
}

// declareDown ends the suspicion. For each map whose primary is on the node, it begins the report of a failover. The
// failover itself is left to the rules, which also log it.
func (w *watchedNode) declareDown(now time.Time) {
	w.down, w.downAt, w.suspectedAt = true, now, w.suspicion.since
	w.suspicion = nil
	w.m.upkeep.storeWanted = true
	isPrimary := false
	for id, config := range w.m.reg.Maps {
		if config.Primary.UUID != w.entry.UUID || config.Epoch == 0 {
			continue
		}
		isPrimary = true
		if watched := w.m.watchMap(id); watched.plan == nil { // A plan has a report already.
			watched.report = &Failover{
				Map: id, Kind: registry.KindFailover, From: w.name, Cause: causeDown,
				LastHeard: later(w.heardAt, w.m.listeningSince), Suspected: w.suspectedAt, Declared: now,
			}
		}
	}
	if !isPrimary {
		w.m.log(w.absenceLevel(LogWarn), w.name, "node down", w.describeSilence(now))
	}
}

// clearFailure makes the node count as up.
func (w *watchedNode) clearFailure() {
	w.suspicion, w.down, w.closedAtProbe, w.hasExited = nil, false, 0, false
}

// isStaleAnswer reports whether the registered boot has answered a probe that was sent before its connection closed.
// The process may have died since.
func (w *watchedNode) isStaleAnswer(answer protocol.NodeReport, probe uint64) bool {
	return w.matches(answer) && probe <= w.closedAtProbe
}

// expiry returns how long the node may be silent before it is suspected.
func (w *watchedNode) expiry() time.Duration {
	expiry := time.Duration(w.m.reg.Settings.HeartbeatExpiry)
	if w.isFollower() {
		return max(expiry, protocol.FollowerSilence)
	}
	return expiry
}

// probeTimeout returns the shortest timeout for a probe of the node.
func (w *watchedNode) probeTimeout() time.Duration {
	if w.isFollower() || (w.claim != nil && w.claim.report.Follower) {
		return followerProbeTimeout
	}
	return minProbeTimeout
}

// absenceLevel returns the level for a log line about the node's absence. It lowers level to LogInfo if the absence is
// normal: the node was never heard, as while a cluster starts, or it has announced its stop. w may be nil.
func (w *watchedNode) absenceLevel(level LogLevel) LogLevel {
	if w != nil && (w.heardAt.IsZero() || w.report.Stopping) {
		return LogInfo
	}
	return level
}

func (w *watchedNode) describeSilence(now time.Time) string {
	if w.heardAt.IsZero() {
		return "not heard since this monitor started"
	}
	return "last heard " + now.Sub(w.heardAt).Round(time.Millisecond).String() + " ago"
}

// poll probes a node that sends no heartbeats and is not suspected: it is down, or it only answers probes. The node
// may not know this monitor's address, and can learn it in this way.
func (w *watchedNode) poll(now time.Time) {
	if !now.Before(w.nextPoll()) {
		w.polledAt = now
		w.probe(w.entry.Address)
		w.askPeers()
	}
}

// nextPoll returns when to poll the node if it sends no heartbeat before. A node that is up is polled as often as it
// would send heartbeats, so that its failure is detected as fast.
func (w *watchedNode) nextPoll() time.Time {
	if w.down {
		return later(w.polledAt, w.downAt).Add(downPollInterval)
	}
	since := later(w.lastHeartbeat, w.m.startedAt)
	// A node that only answers probes is also polled while the monitor learns. Otherwise a monitor that gets no
	// heartbeats at all would hear no node for another expiry, learn again, and never transfer the leadership.
	if w.heardAt.Sub(since) <= w.expiry() {
		since = later(since, w.m.learningSince)
	}
	expired := since.Add(w.expiry() + 1)
	return later(expired, later(w.polledAt, w.heardAt).Add(time.Duration(w.m.reg.Settings.HeartbeatInterval)))
}

// cutOffAt returns when the node begins to count as unable to reach this monitor, if it sends no heartbeat before.
func (w *watchedNode) cutOffAt() time.Time {
	since := later(w.lastHeartbeat, w.m.learningSince)
	if w.isFollower() {
		return since.Add(protocol.FollowerSilence)
	}
	return since.Add(cutOffTimeout)
}

// peerContact says when another monitor last heard a node, by this monitor's clock.
type peerContact struct {
	peer    string
	heardAt time.Time
}

// askPeers has the leader ask the other monitors whether they hear the node, if that is a primary. The suspicion does
// not wait for the answers.
func (w *watchedNode) askPeers() {
	for _, config := range w.m.reg.Maps {
		if w.m.leader && config.Epoch > 0 && config.Primary.UUID == w.entry.UUID {
			w.m.emit(Effect{Kind: EffectAskPeers, Node: w.name})
			return
		}
	}
}

// PeerHears handles an answer to [EffectAskPeers]: how long ago the monitor peer heard the node.
func (m *Monitor) PeerHears(peer, node string, ago time.Duration, now time.Time) {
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
	case f.cause == causeDown && !p.heardAt.IsZero():
		heardHere = p.heardAt
	case f.cause == "" && p != nil && !f.now.Before(p.cutOffAt()):
		heardHere = later(p.lastHeartbeat, f.m.learningSince)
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
	d.log(LogWarn, name, "leadership handed over", why)
	note := &registry.HistoryEvent{Kind: "leader-deaf", Map: f.id, Epoch: f.config.Epoch, Node: name, Detail: why}
	d.m.emit(Effect{Kind: EffectTransferLead, Map: f.id, Peer: to, Command: registry.Command{Note: note}})
}
