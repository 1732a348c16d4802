package failover

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// suspicion is the state between the first sign of a failure and the judgement that the
// node is down. The monitor probes the node meanwhile.
type suspicion struct {
	since    time.Time
	interval time.Duration
	next     time.Time
	sent     int
	failed   int
	probes   []uint64
	closed   bool // the connection was refused or closed
}

// ConnClosed handles the end of a node's heartbeat connection. The node is suspected at
// once, but only failed probes declare it down.
func (m *Monitor) ConnClosed(name string, boot protocol.Boot, now time.Time) {
	w := m.nodes[name]
	if w == nil || w.entry.Boot != boot {
		return
	}
	w.closedAt = m.probes
	if w.heard.IsZero() || w.down {
		return
	}
	if w.suspicion == nil {
		w.suspicion = &suspicion{since: now, interval: m.cfg.FastInterval, next: now, closed: true}
	} else {
		w.suspicion.speedUp(m.cfg.FastInterval, now)
	}
	w.tick(now)
	m.tickDue = true
}

// tick begins a suspicion after an expiry, sends the probes that are due, and
// declares the node down when enough have failed.
func (w *watchedNode) tick(now time.Time) {
	if w.entry.Name == "" || w.m.reg.Cluster == "" {
		return
	}
	s := w.m.reg.Settings
	if w.suspicion == nil {
		if w.down || now.Sub(later(w.heard, w.m.learningSince)) <= w.expiry() {
			w.ask(now)
			return
		}
		w.suspicion = &suspicion{since: now, interval: time.Duration(s.RetryInterval), next: now}
	}
	suspicion := w.suspicion
	if suspicion.sent < s.Retries && !now.Before(suspicion.next) {
		w.retry(now)
	}
	if suspicion.failed >= s.Retries {
		w.down, w.downAt, w.suspectedAt, w.suspicion = true, now, suspicion.since, nil
		w.noteDown(suspicion, now)
	}
}

func (w *watchedNode) retry(now time.Time) {
	suspicion := w.suspicion
	text := "heartbeat expired, retrying"
	if suspicion.closed {
		text = "heartbeat connection lost, retrying"
	}
	suspicion.sent++
	suspicion.next = now.Add(suspicion.interval)
	w.m.emit(Effect{
		Kind: EffectLog, Level: w.alarm(LogWarn), Node: w.name, Text: text,
		Detail: w.silence(now), Retry: suspicion.sent, Retries: w.m.reg.Settings.Retries,
	})
	suspicion.probes = append(suspicion.probes, w.probe(w.entry.Address))
	if suspicion.sent == 1 {
		w.probeCandidates()
		w.heardByPeer = peerSight{}
	}
	w.askPeers()
}

// alarm returns the level for a line about the absence of the node. That is normal while a cluster starts,
// and after the node has announced its stop.
func (w *watchedNode) alarm(level LogLevel) LogLevel {
	if w == nil || !w.heard.IsZero() && !w.report.Stopping {
		return level
	}
	return LogInfo
}

func (w *watchedNode) silence(now time.Time) string {
	if w.heard.IsZero() {
		return "not heard since this monitor started"
	}
	return "last heard " + now.Sub(w.heard).Round(time.Millisecond).String() + " ago"
}

// probeCandidates probes the other replicas in sync while a primary is only suspected.
// If it is then declared down, it is known which of them are up. One probe of a node is enough
// for all of its maps.
func (w *watchedNode) probeCandidates() {
	candidates := map[protocol.UUID]bool{}
	for _, rec := range w.m.reg.Maps {
		if rec.Primary.UUID == w.entry.UUID {
			for _, u := range rec.InSync {
				candidates[u] = true
			}
		}
	}
	for _, c := range w.m.registered {
		if c != w && candidates[c.entry.UUID] {
			c.probe(c.entry.Address)
		}
	}
}

// noteDown logs that a node is down. If it was a primary, this begins the report of the
// failover.
func (w *watchedNode) noteDown(s *suspicion, now time.Time) {
	w.m.upkeep.storeDue = true
	primary := false
	for id, rec := range w.m.reg.Maps {
		if rec.Primary.UUID == w.entry.UUID && rec.Epoch > 0 {
			primary = true
			if g := w.m.watchedMap(id); g.plan == nil { // a plan has its own report
				g.failover = &Failover{
					Map: id, Kind: registry.KindFailover, From: w.name, Cause: causeDown,
					LastHeard: later(w.heard, w.m.learningSince), Suspected: s.since, Declared: now,
				}
			}
		}
	}
	if !primary {
		w.m.log(w.alarm(LogWarn), w.name, "node down", w.silence(now))
	}
}

// Ask returns the number for a probe that the caller sends on its own account.
func (m *Monitor) Ask() uint64 {
	m.probes++
	return m.probes
}

func (w *watchedNode) probe(address string) uint64 {
	number := w.m.Ask()
	w.m.emit(Effect{Kind: EffectProbe, Node: w.name, Address: address, Probe: number, Within: w.probeDeadline()})
	return number
}

// ProbeOutcome is the outcome of a probe.
type ProbeOutcome uint8

// The outcomes of a probe.
const (
	ProbeAnswered ProbeOutcome = iota // the report says by which boot
	ProbeRefused                      // no process listens at the address
	ProbeSilent                       // no answer within the deadline
)

// ProbeDone handles the outcome of a probe. answered is the report, if there was an
// answer.
func (m *Monitor) ProbeDone(name string, number uint64, outcome ProbeOutcome, answered protocol.NodeReport, now time.Time) {
	w := m.nodes[name]
	if w == nil {
		return
	}
	m.tickDue = true
	if c := w.claim; c != nil && c.probe == number {
		w.claimAnswered(outcome, answered, now)
		return
	}
	if outcome == ProbeAnswered {
		// Only an answer of the registered boot ends the suspicion. An answer of
		// another boot is a claim.
		if err := m.HeardAnswer(answered, number, now); err != nil {
			m.log(LogWarn, name, "probe answered by another process", err.Error())
		}
	}
	if s := w.suspicion; s != nil && slices.Contains(s.probes, number) {
		switch {
		case outcome == ProbeAnswered && w.isOutdated(answered, number):
			s.sent-- // it proves nothing: send another
		case outcome == ProbeRefused:
			s.speedUp(m.cfg.FastInterval, now)
			s.failed++
		default:
			s.failed++
		}
		w.tick(now)
		m.judge(now)
	}
}

// speedUp shortens the pauses between probes after a connection was refused or closed:
// then the process has probably died.
func (s *suspicion) speedUp(interval time.Duration, now time.Time) {
	s.interval = min(s.interval, interval)
	s.closed = true
	if next := now.Add(s.interval); next.Before(s.next) {
		s.next = next
	}
}

const (
	// askAbsent is how often a node that is down is probed.
	askAbsent = time.Second
	// cutOffAfter is how long a node may answer probes without sending heartbeats
	// before it counts as unable to reach this monitor.
	cutOffAfter = 2 * time.Second
)

// ask probes a node that sends no heartbeats. The node may not know this monitor's
// address; the probe contains it. A node that cannot reach this monitor is probed as
// often as it would send heartbeats, so that a failure is detected as fast.
func (w *watchedNode) ask(now time.Time) {
	if !now.Before(w.askNext()) {
		w.probedAt = now
		w.probe(w.entry.Address)
		w.askPeers()
	}
}

// askNext returns when to probe a node if it sends no heartbeat before.
func (w *watchedNode) askNext() time.Time {
	if w.down {
		return later(w.probedAt, w.downAt).Add(askAbsent)
	}
	expired := later(w.lastHeartbeat, w.m.learningSince).Add(w.expiry() + 1)
	return later(expired, later(w.probedAt, w.heard).Add(time.Duration(w.m.reg.Settings.HeartbeatInterval)))
}

// cutOffFrom returns when a node that only answers probes begins to count as unable to
// reach this monitor.
func (w *watchedNode) cutOffFrom() time.Time {
	return later(w.lastHeartbeat, w.m.learningSince).Add(cutOffAfter)
}

// yieldWithin is how long a transfer of the leadership may take. After it, this monitor
// decides itself.
const yieldWithin = 500 * time.Millisecond

// peerSight says when another monitor last heard a node, by this monitor's clock.
type peerSight struct {
	peer  string
	heard time.Time
}

// askPeers asks the other monitors whether they hear a suspected primary. The judgement
// does not wait for the answers.
func (w *watchedNode) askPeers() {
	for _, rec := range w.m.reg.Maps {
		if w.m.leader && rec.Epoch > 0 && rec.Primary.UUID == w.entry.UUID {
			w.m.emit(Effect{Kind: EffectAskPeers, Node: w.name})
			return
		}
	}
}

// PeerHears handles the answer of another monitor to EffectAskPeers: how long ago it
// heard the node.
func (m *Monitor) PeerHears(peer, node string, ago time.Duration, now time.Time) {
	w := m.nodes[node]
	if w == nil {
		return
	}
	if heard := now.Add(-ago); heard.After(w.heardByPeer.heard) {
		w.heardByPeer = peerSight{peer, heard}
		m.judge(now)
	}
}

// betterLeader returns the monitor that hears the primary if this one does not, and that
// the leadership may be transferred to; "" if there is none.
func (s *facts) betterLeader() string {
	if since := s.now.Sub(s.handedOverAt); !s.handedOverAt.IsZero() && since >= yieldWithin && since < s.cfg.YieldAgain {
		return ""
	}
	p := s.primary
	var last time.Time
	switch {
	case s.cause == causeDown && !p.heard.IsZero():
		last = p.heard
	case s.cause == "" && p != nil && !s.now.Before(p.cutOffFrom()):
		last = later(p.lastHeartbeat, s.learningSince)
	default:
		return ""
	}
	if e := p.heardByPeer; e.peer != "" && s.isLater(e.heard, last) {
		return e.peer
	}
	return ""
}

// isLater reports whether another process has heard the primary later than this monitor.
// Nodes send heartbeats to the monitors in turn, so a small difference proves nothing.
func (s *facts) isLater(heard, last time.Time) bool {
	return heard.Sub(last) > 2*time.Duration(s.reg.Settings.HeartbeatInterval)
}

// candidateSaw describes whether the candidate still heard the old primary after this
// monitor had lost it; "" if it did not report that. No decision depends on it: a
// primary that no monitor hears cannot serve clients through them.
func (s *facts) candidateSaw() string {
	c := s.candidate
	last, known := s.primaryHeard()
	if !known || c == s.primary {
		return ""
	}
	ago, told := c.report.SeenMS[s.primary.name]
	switch heard := c.heard.Add(-time.Duration(ago) * time.Millisecond); {
	case !told:
		return ""
	case s.isLater(heard, last):
		return fmt.Sprintf("%s still heard %s %s after this monitor did", c.name, s.primary.name, heard.Sub(last).Round(time.Millisecond))
	}
	return fmt.Sprintf("%s did not hear %s any more either", c.name, s.primary.name)
}

// handOverLead transfers the leadership to the monitor that hears the primary.
func (s *decision) handOverLead() {
	if !s.handedOverAt.IsZero() && s.now.Sub(s.handedOverAt) < yieldWithin {
		return // under way
	}
	to := s.betterLeader()
	s.m.handedOverAt = s.now
	why := fmt.Sprintf("this monitor does not hear %s, and monitor %s does: that monitor leads from now on, and there is no failover", s.primary.name, to)
	s.m.emit(Effect{Kind: EffectLog, Level: LogWarn, Map: s.id, Node: s.primary.name, Text: "leadership handed over", Detail: why})
	s.m.emit(Effect{
		Kind: EffectYield, Map: s.id, Peer: to,
		Command: registry.Command{Note: &registry.HistoryEvent{Kind: "leader-deaf", Map: s.id, Epoch: s.rec.Epoch, Node: s.primary.name, Detail: why}},
	})
}

// ProbeDeadline is how long to wait for the answer to a probe.
const ProbeDeadline = 100 * time.Millisecond
