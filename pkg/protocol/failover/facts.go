package failover

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
)

// facts is what the monitor knows about one map at one moment. The rules decide by it. To
// compute and to read it changes nothing.
type facts struct {
	*cluster
	g   *watchedMap // what the monitor remembers about the map
	id  protocol.MapID
	rec protocol.MapConfig
	now time.Time
	// primary is the node of the configuration's primary, nil if its directory belongs
	// to no registered node any more. atPrimary is what that node reports about the map.
	primary   *watchedNode
	atPrimary protocol.MapReport
	// sameBoot is set if the primary's process has not restarted since it was promoted,
	// serves if it also reports that it serves in the present epoch.
	sameBoot, serves bool
	// cause is the rule that says why the primary cannot serve, or why a standby relieves
	// it; "" if neither is so.
	cause string
	// candidate is the replica that can be promoted now. If it is nil, whyNone says why
	// there is none.
	candidate *watchedNode
	whyNone   string
	// ahead is a node that knows more than the registry, nil if there is none.
	ahead *watchedNode
	since since
}

// since says since when the conditions hold that must last for a while; zero: they do not
// hold.
type since struct {
	notServing time.Time // the primary has accepted its epoch, and does not serve
	behind     time.Time // a node knows more than the registry
}

func (m *Monitor) facts(id protocol.MapID, now time.Time) *facts {
	s := &facts{cluster: &m.cluster, g: m.allMaps[id], id: id, rec: m.reg.Maps[id], now: now}
	if s.g == nil {
		s.g = &watchedMap{} // the map does not exist yet
	}
	if s.primary = m.byUUID(s.rec.Primary.UUID); s.primary != nil {
		s.atPrimary = s.primary.report.Map(id)
		s.sameBoot = s.primary.entry.Boot == s.rec.Primary.Boot
	}
	accepted := s.sameBoot && s.atPrimary.Epoch == s.rec.Epoch
	s.serves = accepted && s.atPrimary.Serving
	s.ahead = m.ahead(s.rec)
	s.since = since{
		notServing: sinceWhen(accepted && !s.serves, s.g.since.notServing, now),
		behind:     sinceWhen(s.ahead != nil, s.g.since.behind, now),
	}
	s.cause = s.whyNotServing()
	ready, whyNone := s.candidates(s.cause == causeRestarted)
	if s.whyNone = whyNone; len(ready) > 0 {
		s.candidate = ready[0]
	}
	if s.cause == "" && s.rec.Epoch > 0 {
		if cause, to := s.relief(ready); to != nil {
			s.cause, s.candidate, s.whyNone = cause, to, ""
		}
	}
	return s
}

// sinceWhen returns since when a condition holds, if before is what it returned last.
func sinceWhen(holds bool, before, now time.Time) time.Time {
	switch {
	case !holds:
		return time.Time{}
	case before.IsZero():
		return now
	}
	return before
}

// whyNotServing returns the rule that says why the primary cannot serve, or "".
func (s *facts) whyNotServing() string {
	switch {
	case s.rec.Epoch == 0:
		return ""
	case s.primary == nil:
		return causeReplaced
	case !s.sameBoot:
		return causeRestarted
	case s.primary.down:
		return causeDown
	case s.atPrimary.IsCorrupt():
		return causeCorrupt
	}
	return ""
}

// isSettled reports whether the primary serves, and nothing speaks against it. Only then
// do members change, or does the monitor begin a switchover.
func (s *facts) isSettled() bool {
	return s.rec.Epoch > 0 && s.cause == "" && s.primary.suspicion == nil && s.serves
}

// whyBehind returns why the registry has lost changes, and what to do about it; "" if it has
// not. It waits a moment first: a node may get a new configuration from another monitor
// before this one has applied it.
func (s *facts) whyBehind() string {
	if s.ahead == nil || s.now.Sub(s.since.behind) < s.cfg.ProposeAgain {
		return ""
	}
	name, r := s.ahead.name, s.ahead.report.Map(s.id)
	if r.Epoch <= s.rec.Epoch && r.Version <= s.rec.Version {
		return name + " has followed a newer registry than this one: the monitor's disk is an old copy, and acknowledged writes may be missing on the nodes that it counts as in sync. Start all nodes, then have the registry rebuilt from them with client -adopt-all"
	}
	return fmt.Sprintf("%s knows epoch %d, version %d, and the registry epoch %d, version %d: the registry is older than the nodes; bring back the newest copy of it, or have it rebuilt from the nodes with client -adopt",
		name, r.Epoch, r.Version, s.rec.Epoch, s.rec.Version)
}

// outcomeAwaited reports whether a newer configuration is probably about to arrive.
func (s *facts) outcomeAwaited() bool {
	return s.ahead != nil || !s.g.proposed.IsZero() && s.g.proposedOn == s.rec.Version && s.now.Sub(s.g.proposed) < s.cfg.ProposeAgain
}

// A node can be up and send heartbeats, and still be of no use to others. The rules here
// replace such a primary, if a standby does better.

const (
	// ReachEvery is the interval of the questions on new connections, and how long each
	// may take. [protocol.ClosedAfter] of them in a row must stay without an answer.
	ReachEvery = time.Second
	// relieveAgain is the least time between two changes of a map's primary because it was
	// closed or full. The load moves along with the map, and could otherwise drive it back.
	relieveAgain = 10 * time.Minute
	// slowFor is how long a slow write counts against a node's disk.
	slowFor = 20 * time.Second
	// muchFaster is how many times faster than the primary a standby's disk must be. If
	// both are slow, a change only adds another pause.
	muchFaster = 4
)

// reach is what this monitor's questions on new connections have shown about a node.
type reach struct {
	answered   bool      // the newest one; false if there was none
	unanswered int       // the newest ones in a row
	since      time.Time // when the first of these was done
}

// Reached handles the outcome of a question on a new connection. Any answer counts.
// Questions to a node that is not heard say nothing: it may be down.
func (m *Monitor) Reached(name string, answered bool, now time.Time) {
	w := m.nodes[name]
	if w == nil || w.entry.Name == "" {
		return
	}
	before := w.reach
	switch {
	case answered || w.down || w.suspicion != nil || w.heard.IsZero():
		w.reach = reach{answered: answered}
	case before.unanswered == 0:
		w.reach = reach{unanswered: 1, since: now}
	default:
		w.reach.unanswered = min(before.unanswered+1, protocol.ClosedAfter)
	}
	if w.reach.unanswered > 0 {
		w.ailedAt = now
	}
	if w.reach != before {
		m.judge(now)
	}
}

// closedTo returns the nodes that get no answer from w on new connections either, if
// this monitor gets none; empty: w is not closed.
func (w *watchedNode) closedTo() []string {
	if w.reach.unanswered < protocol.ClosedAfter {
		return nil
	}
	if w.isFollower() {
		return nil // its answers may take longer than these questions wait
	}
	// What a node reported before this monitor's questions may be about an earlier fault.
	return w.unansweredBy(w.reach.since)
}

// unansweredBy returns the nodes that have reported since then that w does not answer them.
func (w *watchedNode) unansweredBy(since time.Time) (names []string) {
	for _, n := range w.m.nodes {
		if n != w && n.entry.Name != "" && n.heard.After(since) && slices.Contains(n.report.Closed, w.name) {
			names = append(names, n.name)
		}
	}
	slices.Sort(names)
	return names
}

// whyClosed returns a sentence if no process can connect to a node, or "".
func (w *watchedNode) whyClosed() string {
	names := w.closedTo()
	if len(names) == 0 {
		return ""
	}
	return fmt.Sprintf("%s sends heartbeats, but answers no new connections at %s: neither the monitor nor %s reaches it there; check its -advertise, its port and the firewall",
		w.name, w.entry.Address, strings.Join(names, " or "))
}

// fullAfter is how long a disk must be full. The standbys hold the same data, so theirs may
// fill up at the same time. Their next heartbeats say so.
func (c *cluster) fullAfter() time.Duration {
	return time.Duration(c.reg.Settings.HeartbeatInterval) + sameMoment
}

// recoveredAfter is how long a standby must have been neither closed nor full. One repair often
// ends the fault at the primary as well, and the monitor learns that up to two checks later.
func (c *cluster) recoveredAfter() time.Duration { return 2*ReachEvery + c.fullAfter() }

// slowest is the longest time that a node was busy with one write, over the last slowFor
// and up to twice as long.
type slowest struct {
	since       time.Time
	now, before time.Duration
}

func (s *slowest) note(d time.Duration, now time.Time) {
	if now.Sub(s.since) >= slowFor {
		s.before, s.now, s.since = s.now, 0, now
	}
	s.now = max(s.now, d)
}

func (s slowest) longest() time.Duration { return max(s.now, s.before) }

// ailment returns the rule that says why the node, which is up, does not serve the clients
// of a map well, or "".
func (w *watchedNode) ailment(id protocol.MapID, now time.Time) string {
	r := w.report.Map(id)
	switch {
	case len(w.closedTo()) > 0:
		return causeClosed
	case w.report.Disk.Unsynced() >= w.m.cfg.DiskStall:
		return causeDisk
	case r.Serving && r.Busy() >= w.m.cfg.DiskStall:
		return causeBusy
	case w.report.Disk.Full && now.Sub(w.fullSince) >= w.m.fullAfter():
		return causeFull
	}
	return ""
}

// relief returns the rule by which a standby relieves a primary that is up, and the first
// of the ready standbys that does better.
func (s *facts) relief(ready []*watchedNode) (cause string, to *watchedNode) {
	if ailment := s.primary.ailment(s.id, s.now); ailment != "" {
		for _, w := range ready {
			if s.doesBetter(w, ailment) {
				return ailment, w
			}
		}
	}
	return "", nil
}

// doesBetter reports whether a standby would serve the clients of a primary with this
// ailment better.
func (s *facts) doesBetter(w *watchedNode, ailment string) bool {
	if w == s.primary || w.reach.unanswered > 0 || w.report.Stopping {
		return false
	}
	recovered := s.now.Sub(w.ailedAt) >= w.m.recoveredAfter()
	switch ailment {
	case causeClosed:
		return w.reach.answered && recovered && !s.wasRelieved() && s.isReachedByMore(w)
	case causeFull:
		// A new primary that does not serve in time cannot even answer reads, so that no limit
		// on the changes holds.
		cannotBegin := !s.since.notServing.IsZero() && s.now.Sub(s.since.notServing) >= s.cfg.TakeOver
		return !w.report.Disk.Full && (cannotBegin || recovered && !s.wasRelieved())
	}
	wait := max(s.primary.report.Disk.Unsynced(), s.atPrimary.Busy())
	return !w.report.Disk.Full && w.slowest.longest() < wait/muchFaster
}

// isReachedByMore reports whether fewer nodes get no answer from a standby than from the closed
// primary. Otherwise the standby may be cut off, together with this monitor. What the primary says
// does not count: its own connections may be at fault.
func (s *facts) isReachedByMore(w *watchedNode) bool {
	expiry := time.Duration(s.reg.Settings.HeartbeatExpiry) // heartbeats may be rarer than questions
	without := w.unansweredBy(s.now.Add(-expiry))
	without = slices.DeleteFunc(without, func(name string) bool { return name == s.primary.name })
	return len(without) < len(s.primary.closedTo())
}

// wasRelieved reports whether the map has changed its primary a short time ago because
// that was closed or full. The time is that of the monitor that led then.
func (s *facts) wasRelieved() bool {
	return !s.rec.Relieved.IsZero() && s.now.Sub(s.rec.Relieved).Abs() < relieveAgain
}

// ahead returns a node that reports a higher epoch or version of a map than the registry's,
// or a stamp that the registry does not know: the first by name, or nil. That can also be a
// node that joined after the copy was made, and is refused.
func (c *cluster) ahead(rec protocol.MapConfig) (first *watchedNode) {
	for _, w := range c.registered {
		r := w.report.Map(rec.Map)
		if r.Epoch > rec.Epoch || r.Version > rec.Version || !c.reg.Stamps.Knows(w.report.Stamp) {
			first = w
			break
		}
	}
	for _, n := range c.refused {
		r := n.report
		if r.Cluster == c.reg.Cluster && !c.reg.Stamps.Knows(r.Stamp) && (first == nil || r.Name < first.name) {
			first = &watchedNode{name: r.Name, report: r}
		}
	}
	return first
}
