package failover

import (
	"fmt"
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
