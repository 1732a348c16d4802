package failover

import (
	"fmt"
	"time"

	"understudy.example/pkg/protocol/registry"
)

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
