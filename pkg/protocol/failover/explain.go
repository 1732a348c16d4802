package failover

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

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

// Lag is how far a copy is behind the last report of its primary. Age and Bytes are exact to a
// heartbeat interval if they are small, and else to about a tenth. If the monitor has started
// after the first missing record was written, Age is too low, and Bytes is an estimate.
type Lag struct {
	Records int64
	Bytes   int64         // of the missing records
	Age     time.Duration // of the oldest missing record
}

// trail remembers when a map's journal grew, and by how many bytes. The monitor keeps it, not the
// primary: so it outlasts failovers, and can say what a copy lacks when the primary is gone.
type trail struct {
	runs []run // the oldest first
	// writer is the primary that reported last, and written its count of bytes then.
	writer  protocol.ReplicaBoot
	written int64
}

// run is the records after those of the run before.
type run struct {
	last         protocol.Seq
	bytes        int64
	first, until time.Time // when the first and the last of them were reported
}

// maxRuns bounds a trail. Older runs are merged into longer ones.
const maxRuns = 128

// note handles a report of the primary.
func (t *trail) note(from protocol.ReplicaBoot, g protocol.MapReport, now time.Time) {
	next := run{last: g.Position.Seq, first: now, until: now}
	switch {
	case len(t.runs) == 0:
		next.bytes = g.Bytes // what was written before is not known
	case from == t.writer && g.Written < t.written:
		return // a late report
	case from == t.writer:
		next.bytes = g.Written - t.written
	}
	if i := t.after(next.last); from != t.writer && i < len(t.runs) { // the new primary lacks these records
		t.runs[i].last = next.last
		t.runs = t.runs[:i+1]
	}
	t.writer, t.written = from, g.Written
	if n := len(t.runs); n > 0 && next.last <= t.runs[n-1].last {
		t.runs[n-1].bytes += next.bytes // a record is counted when it is on the disk
		return
	}
	if t.runs = append(t.runs, next); len(t.runs) > maxRuns {
		t.merge(now)
	}
}

// merge joins the two runs that are shortest together, in relation to their age.
func (t *trail) merge(now time.Time) {
	best, least := 0, math.Inf(1)
	for i := range len(t.runs) - 1 {
		end := t.runs[i+1].until
		if share := float64(end.Sub(t.runs[i].first)) / float64(now.Sub(end)+1); share < least {
			best, least = i, share
		}
	}
	a, b := &t.runs[best], t.runs[best+1]
	a.last, a.until, a.bytes = b.last, b.until, a.bytes+b.bytes
	t.runs = slices.Delete(t.runs, best+1, best+2)
}

// after returns the index of the first run that has records after seq.
func (t *trail) after(seq protocol.Seq) int {
	return sort.Search(len(t.runs), func(i int) bool { return t.runs[i].last > seq })
}

// lag returns what a copy lacks that ends at have.
func (t *trail) lag(have protocol.Seq, now time.Time) Lag {
	i := t.after(have)
	if i == len(t.runs) {
		return Lag{}
	}
	r, before := t.runs[i], protocol.Seq(0)
	if i > 0 {
		before = t.runs[i-1].last
	}
	l := Lag{
		Records: int64(t.runs[len(t.runs)-1].last - have),
		Bytes:   int64(float64(r.bytes) * float64(r.last-have) / float64(r.last-before)),
		Age:     now.Sub(r.first),
	}
	for _, later := range t.runs[i+1:] {
		l.Bytes += later.bytes
	}
	return l
}

// Lag returns how far the copy of a map on a node is behind; nothing for the primary.
func (m *Monitor) Lag(id protocol.MapID, node string, now time.Time) Lag {
	g, w, rec := m.allMaps[id], m.nodes[node], m.reg.Maps[id]
	if g == nil || w == nil || w.entry.UUID == rec.Primary.UUID {
		return Lag{}
	}
	have := w.report.Map(id).Position.Seq
	if primary := m.byUUID(rec.Primary.UUID); primary != nil {
		// The primary's report has both ends at one moment, and the monitor may not hear the node.
		for _, p := range primary.report.Map(id).Peers {
			if p.UUID == w.entry.UUID && p.Connected {
				have = max(have, p.Durable)
			}
		}
	}
	return g.trail.lag(have, now)
}

// NodeState is a node as the monitor sees it.
type NodeState struct {
	Entry         registry.NodeEntry
	Report        protocol.NodeReport
	Heard         time.Time // zero if not heard since the monitor started
	LastHeartbeat time.Time // Heard also counts answers to probes
	Down          bool
	Suspected     bool   // not declared down yet
	Closed        string // a sentence, if no process can connect to it
}

// Nodes returns every registered node, by name.
func (c *cluster) Nodes() []NodeState {
	out := make([]NodeState, 0, len(c.registered))
	for _, w := range c.registered {
		out = append(out, NodeState{Entry: w.entry, Report: w.report, Heard: w.heard, LastHeartbeat: w.lastHeartbeat, Down: w.down, Suspected: w.suspicion != nil, Closed: w.whyClosed()})
	}
	return out
}

// Spares returns the names of the nodes that could replace a member.
func (m *Monitor) Spares(id protocol.MapID, now time.Time) []string {
	var out []string
	for _, w := range m.facts(id, now).spares() {
		out = append(out, w.name)
	}
	return out
}

// Holds reports whether a replica has a copy of a map, by its node's last report.
func (c *cluster) Holds(id protocol.MapID, u protocol.UUID) bool {
	w := c.byUUID(u)
	return w != nil && w.report.Holds(id)
}
