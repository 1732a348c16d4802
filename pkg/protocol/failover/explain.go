package failover

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
)

// ProbeDeadline is how long to wait for the answer to a probe.
const ProbeDeadline = 100 * time.Millisecond

// Prospect says whether a failover of a map is possible now.
type Prospect struct {
	Candidate string // the replica that would be promoted; empty: none
	Reason    string // why there is none, and what to do about it
	Loss      string // which writes would be lost
	// Crashed is the longest time until a promotion after a crash, when the primary's
	// connections close at once. Silent is the time after a power cut or a network
	// fault. Both follow from the settings alone.
	Crashed, Silent time.Duration
	Rule            string // the rule that applies now
	Planned         string // the planned change that is under way or waiting; empty: none
}

// Explanation says which nodes of a map could be promoted, and what would happen if the
// primary failed now.
type Explanation struct {
	Prospect
	// When and Do are the texts of the rule that applies.
	When, Do string
	Primary  string // empty: there is none
	Nodes    []NodeProspect
}

// NodeProspect says whether a node could be promoted now.
type NodeProspect struct {
	Name   string
	Can    bool
	Why    string // why not, and what to do about it
	InSync bool
}

// Prospect returns what would happen if the primary of a map failed now. If it has
// already failed, it says what the failover waits for. All APIs show this result, so
// that they agree.
func (m *Monitor) Prospect(id protocol.MapID, now time.Time) Prospect {
	return m.facts(id, now).prospect()
}

// Explain returns the explanation for a map.
func (m *Monitor) Explain(id protocol.MapID, now time.Time) Explanation {
	s := m.facts(id, now)
	x := Explanation{Prospect: s.prospect(), When: s.g.rule.When, Do: s.g.rule.Do, Primary: m.reg.NameOf(s.rec.Primary.UUID)}
	for _, w := range m.registered {
		x.Nodes = append(x.Nodes, s.nodeProspect(w))
	}
	return x
}

func (s *facts) prospect() Prospect {
	p := Prospect{Rule: s.g.rule.Name, Planned: s.planned(), Reason: s.obstacle()}
	if p.Reason == "" {
		p.Candidate = s.candidate.name
	}
	p.Loss = s.loss(p.Candidate)
	set := s.reg.Settings
	p.Crashed = time.Duration(set.Retries) * s.cfg.FastInterval
	p.Silent = time.Duration(set.HeartbeatExpiry) + time.Duration(set.Retries)*time.Duration(set.RetryInterval) + ProbeDeadline
	return p
}

// obstacle returns why no failover of the map is possible now, and what to do about it;
// "" if one is.
func (s *facts) obstacle() string {
	undecided := s.undecided(s.now)
	switch {
	case undecided != "":
		return undecided
	case s.g.refusal != "":
		return s.g.refusal
	case s.rec.Epoch == 0:
		return "the map has no primary yet"
	case s.reg.Settings.Paused:
		return whyPaused
	}
	return s.whyNone
}

// planned describes the planned change that is under way or waiting, or returns "".
func (s *facts) planned() string {
	if p := s.g.plan; p != nil {
		return fmt.Sprintf("%s to %s, %s", p.kind, p.name, [...]string{"begun", "sealing", "sealed", "promoting"}[p.phase])
	}
	return s.whySwitchoverWaits()
}

// undecided returns why this monitor cannot promote any replica now; "" if it can.
func (c *cluster) undecided(now time.Time) string { return cmp.Or(c.registryStuck, c.WhyLearning(now)) }

// RegistryStuck sets why the registry accepts no changes now; "" if it does. Only the
// displayed state depends on it. The rules still propose commands.
func (c *cluster) RegistryStuck(why string) { c.registryStuck = why }

func (s *facts) nodeProspect(w *watchedNode) NodeProspect {
	n := w.entry
	p := NodeProspect{Name: n.Name, InSync: s.rec.IsInSync(n.UUID)}
	switch {
	case w == s.primary && s.cause == "":
		p.Why = cmp.Or(w.whyClosed(), "it is the primary")
	case w.isFollower() && !p.InSync:
		p.Why = n.Name + " is a follower: it may lack acknowledged writes, so only client -failover -to " + n.Name + " -force promotes it"
	case n.Maintenance && !p.InSync:
		p.Why = n.Name + " is in maintenance: end that with client -maintenance " + n.Name + "=off"
	case !p.InSync && !s.rec.IsMember(n.UUID) && w.report.Map(s.id).Position.Seq > 0:
		p.Why = n.Name + " is a spare that keeps an earlier copy: it may lack acknowledged writes, " +
			"so only client -failover -to " + n.Name + " -force promotes it"
	case !p.InSync && !s.rec.IsMember(n.UUID):
		p.Why = n.Name + " is a spare: it holds no copy"
	case !p.InSync:
		p.Why = n.Name + " is not in the in-sync set: acknowledged writes may be missing from it until it has caught up"
		if ailment := w.whyUnhealthyOrFull(s.id, s.now); ailment != "" {
			p.Why += "; " + ailment
		}
	default:
		p.Why = cmp.Or(s.whyNotPromotable(n.UUID, w), s.undecided(s.now))
		p.Can = p.Why == ""
	}
	return p
}

// loss describes which writes would be lost if the primary failed now. candidate is the node that
// would be promoted, or "".
func (s *facts) loss(candidate string) string {
	var others []string
	for _, u := range s.rec.InSync {
		if u != s.rec.Primary.UUID {
			others = append(others, s.reg.NameOf(u))
		}
	}
	slices.Sort(others)
	switch primary := s.reg.NameOf(s.rec.Primary.UUID); {
	case primary == "":
		return "nothing: there is no primary"
	case candidate != "":
		return "nothing: " + candidate + " holds every acknowledged write"
	case len(others) > 0:
		return fmt.Sprintf("nothing as long as %s or %s returns with its disk: reads and writes wait for it", primary, strings.Join(others, " or "))
	default:
		return fmt.Sprintf("nothing as long as %s returns with its disk: reads and writes wait for it. If its disk is lost, so is every write since it was alone", primary)
	}
}
