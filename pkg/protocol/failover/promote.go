package failover

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// candidates returns the replicas that can be promoted now, the best first, or a sentence
// that says why there are none. A candidate is in sync, was heard within the last expiry,
// has a healthy disk, and is not closed. The primary is one only if that is asked for: it
// can begin the next epoch after a restart.
func (s *facts) candidates(includePrimary bool) (ready []*watchedNode, whyNone string) {
	var awaited []string
	for _, u := range s.rec.InSync {
		w := s.byUUID(u)
		isOld := u == s.rec.Primary.UUID && !includePrimary
		if isOld && w != nil && !w.down {
			continue
		}
		if why := s.whyNotPromotable(u, w); why != "" || isOld {
			awaited = append(awaited, why)
			continue
		}
		ready = append(ready, w)
	}
	switch {
	case len(ready) > 0:
		slices.SortFunc(ready, func(a, b *watchedNode) int {
			x, y := s.rank(a), s.rank(b)
			return cmp.Or(
				slices.Compare(x[:], y[:]),
				-a.report.Map(s.id).Position.Compare(b.report.Map(s.id).Position),
				strings.Compare(a.name, b.name),
			)
		})
		return ready, ""
	case len(awaited) == 0:
		return nil, "no other replica is in sync: only " + s.reg.NameOf(s.rec.Primary.UUID) + " holds every acknowledged write"
	}
	return nil, "no replica that holds every acknowledged write can take over now: " + strings.Join(awaited, "; ")
}

// sameMoment is how much earlier than the monitor a standby may notice that its primary is
// gone. It then sends a heartbeat.
const sameMoment = 20 * time.Millisecond

// rank returns what speaks against a candidate, the most important first.
func (s *facts) rank(w *watchedNode) [6]int {
	p := s.primary
	// The registry accepts a leaving replica only if there is no other.
	leaving := s.rec.IsLeaving(w.entry.UUID) || w.entry.Maintenance || w.entry.Removed
	return [...]int{
		count(w.report.Disk.Full), // it can answer only reads
		max(2*count(leaving), count(w.report.Stopping)),
		count(w == p), // it has restarted, and a standby has the map in memory
		count(p != nil && p.down && w.heard.Before(p.suspectedAt.Add(-sameMoment))), // it may have failed together with the primary
		-w.entry.Priority,
		s.load[w.entry.UUID].Primaries,
	}
}

// count returns 1 if a condition holds, and else 0.
func count(holds bool) int {
	if holds {
		return 1
	}
	return 0
}

// switchoverTarget returns the replica for a planned change of the primary, or says why
// there is none. Unlike a failover, a switchover never chooses a replica that is
// stopping, leaving or out of disk space.
func (s *facts) switchoverTarget() (*watchedNode, string) {
	ready, why := s.candidates(false)
	if why == "" {
		why = ready[0].whyLastChoice(s.rec)
	}
	if why != "" {
		return nil, why
	}
	return ready[0], ""
}

// whyNotPromotable returns why an in-sync replica cannot be promoted, and what to do
// about it; "" if it can.
func (s *facts) whyNotPromotable(u protocol.UUID, w *watchedNode) string {
	if why := s.whyNotUsable(u, w); why != "" || !s.rec.IsInSync(u) {
		return why
	}
	return w.whyWrongCopy(s.rec)
}

// whyNotUsable is whyNotPromotable without the check for an older copy of the data
// directory.
func (s *facts) whyNotUsable(u protocol.UUID, w *watchedNode) string {
	if w == nil {
		return s.reg.NameOf(u) + " has an empty data directory in place of the one that was in sync: bring the old one back"
	}
	// A follower is in sync only until a member takes over from it. Until then it may have the only copy.
	if why := w.whyUnhealthy(s.id, s.now); why != "" || w.entry.Priority != 0 || w.entry.Follower {
		return why
	}
	return w.name + " has priority 0, so it is never promoted"
}

// failOver promotes the candidate.
func (s *decision) failOver() {
	s.startReport()
	f := s.g.failover
	f.Sight = s.candidateSaw()
	f.Kind, f.Epoch, f.To, f.Cause = registry.KindFailover, s.rec.Epoch+1, s.candidate.name, s.cause
	level := s.primary.alarm(LogWarn)
	if f.Cause == causeRestarted {
		level = LogInfo // as at each start of a cluster. A crash before it was a warning
	}
	s.m.emit(Effect{
		Kind: EffectLog, Level: level, Map: s.id, Node: f.From, Text: "primary down, failing over",
		Detail: fmt.Sprintf("%s; %s takes over in epoch %d", f.Cause, f.To, f.Epoch),
	})
	s.g.refusal = ""
	down, unfit := s.unable()
	s.promote(s.candidate.boot(), down, unfit)
}

// promote proposes the next primary, with the reason from the failover's report.
func (s *decision) promote(to protocol.ReplicaBoot, down, unfit []protocol.UUID) {
	f := s.g.failover
	// The other maps that are judged now choose with this one in mind.
	load := s.load[to.UUID]
	load.Primaries++
	s.load[to.UUID] = load
	s.m.changedAt = s.now
	s.propose(registry.Command{Promote: &registry.Promote{
		Map: s.id, Version: s.rec.Version, Primary: to, Down: down, Unfit: unfit, Placed: f.Cause == causeOperator, Relieves: f.Cause == causeClosed || f.Cause == causeFull,
		Reason: fmt.Sprintf("%s took over from %s (%s)", f.To, f.From, f.why()),
	}})
}

// unable lists the replicas of the in-sync set that the new primary need not wait for,
// because they are down or damaged, or their disk does not respond; and those that are up,
// but cannot be promoted or could not write.
func (s *facts) unable() (down, unfit []protocol.UUID) {
	for _, u := range s.rec.InSync {
		switch w := s.byUUID(u); {
		case w == nil || w.down || w.report.Map(s.id).IsCorrupt() || w == s.primary && s.cause == causeDisk:
			down = append(down, u)
		case w.report.Disk.Full || s.whyNotPromotable(u, w) != "":
			unfit = append(unfit, u)
		}
	}
	return down, unfit
}

// startReport begins the report of a change, unless the judgement that the primary is
// down has already begun it.
func (s *decision) startReport() {
	if f := s.g.failover; f != nil && !f.isCommitted() {
		return
	}
	f := &Failover{Map: s.id, From: s.reg.NameOf(s.rec.Primary.UUID), Suspected: s.now, Declared: s.now, LastHeard: s.now}
	if heard, known := s.primaryHeard(); known {
		f.LastHeard = heard
	}
	s.g.failover = f
}

// completeFailover reports that the new primary serves, and ends the plan if there was
// one.
func (s *decision) completeFailover() {
	f := s.g.failover
	f.Serving = s.now
	s.g.failover, s.g.refusal, s.judgeAgain = nil, "", true
	s.m.emit(Effect{Kind: EffectFailover, Map: s.id, Node: f.To, Report: *f})
	if earlier := s.g.unrecorded; earlier != nil {
		s.g.record(s.m, earlier.Serving.Add(answerWait)) // now, before this one takes its place
	}
	s.g.unrecorded, s.g.unrecordedVersion = f, s.rec.Version
	s.g.record(s.m, s.now)
	if p := s.g.plan; p != nil {
		s.g.plan = nil
		s.m.emit(Effect{Kind: EffectOrderDone, Map: s.id, Node: f.To, Order: p.order, Report: *f})
	}
}

// dropFinishedReport drops the report of a finished change at a monitor that does not
// lead, and its reasons for not promoting a replica. The leader reports both.
func (s *decision) dropFinishedReport() {
	s.g.refusal, s.g.waitLogged = "", ""
	if f := s.g.failover; f != nil && f.Epoch > 0 && (s.serves || s.rec.Epoch > f.Epoch) {
		s.g.failover = nil
	}
}

// Failover is the report of one change of the primary: what caused it, and when each
// step happened by the deciding monitor's clock.
type Failover struct {
	Map        protocol.MapID
	Kind       string
	Epoch      protocol.Epoch // the new epoch
	From, To   string
	Cause      string    // the rule, or operator
	Reason, By string    // of an operator's order
	Sight      string    // whether the next primary still heard the old one
	LastHeard  time.Time // the old primary's last sign of life
	Suspected  time.Time
	Declared   time.Time
	Asked      time.Time // when a planned change was requested
	Sealed     time.Time // when the next primary had every record
	Committed  time.Time
	Accepted   time.Time // when the new primary was heard in its epoch
	Serving    time.Time
	// FirstAnswer is when the new primary first answered a request through a monitor.
	// Held is how many requests waited there for it.
	FirstAnswer time.Time
	Held        int
}

// isCommitted reports whether the change has begun and is committed.
func (f *Failover) isCommitted() bool { return f != nil && !f.Committed.IsZero() }

// adopt notes a newer record of the map in the report of the change under way. Another
// monitor may have decided the change; if that one fails before the end, the next leader can
// still write the report to the history. The committed promotion may be an earlier one on the
// same version, of another replica. If the epoch was skipped, the report is dropped.
func (g *watchedMap) adopt(reg registry.Registry, old, rec protocol.MapConfig, now time.Time) {
	f := g.failover
	if f == nil {
		return
	}
	if f.Epoch == 0 && rec.Epoch > old.Epoch {
		f.Epoch, f.Cause = rec.Epoch, causeDown
	}
	switch {
	case f.Epoch == 0 || !f.Committed.IsZero() || rec.Epoch < f.Epoch:
	case rec.Epoch > f.Epoch:
		g.failover = nil
	default:
		f.Committed, f.To = now, reg.NameOf(rec.Primary.UUID)
	}
}

// answerWait is how long a report waits for the first answer before it goes to the
// history. Without requests there is no answer.
const answerWait = time.Second

// Answered notes the first answer of a new primary to a request through this monitor,
// and how many requests had waited for it.
func (m *Monitor) Answered(id protocol.MapID, epoch protocol.Epoch, first time.Time, held int, now time.Time) {
	g := m.watchedMap(id)
	for _, f := range []*Failover{g.failover, g.unrecorded} {
		if f.isCommitted() && f.Epoch == epoch && f.FirstAnswer.IsZero() {
			f.FirstAnswer, f.Held = first, held
		}
	}
	g.record(m, now)
	m.tickDue = true
}

// record writes the report of a complete change to the history, after the first
// answer or after answerWait.
func (g *watchedMap) record(m *Monitor, now time.Time) {
	f := g.unrecorded
	if f == nil || f.FirstAnswer.IsZero() && now.Sub(f.Serving) < answerWait {
		return
	}
	g.unrecorded = nil
	if !f.FirstAnswer.IsZero() {
		m.emit(Effect{Kind: EffectAnswered, Map: f.Map, Node: f.To, Report: *f})
	}
	m.emit(Effect{Kind: EffectPropose, Map: f.Map, Command: registry.Command{Note: &registry.HistoryEvent{
		Kind: f.Kind, Map: f.Map, Epoch: f.Epoch, Version: g.unrecordedVersion, Node: f.To, Held: f.Held,
		Detail: fmt.Sprintf("%s from %s to %s complete (%s)", f.Kind, f.From, f.To, f.why()), TimelineMS: f.Timeline(),
	}}})
}

// Timeline returns the milliseconds to each step that was seen. They count from the old
// primary's last sign of life, or for a switchover from its request.
func (f Failover) Timeline() map[string]float64 {
	type step struct {
		name string
		at   time.Time
	}
	from, steps := f.LastHeard, []step{{"suspected", f.Suspected}, {"declared", f.Declared}, {"asked", f.Asked}}
	if f.Kind == registry.KindSwitchover {
		from, steps = f.Asked, []step{{"asked", f.Asked}, {"sealed", f.Sealed}}
	}
	out := map[string]float64{}
	for _, s := range append(steps, step{"committed", f.Committed}, step{"accepted", f.Accepted}, step{"serving", f.Serving}, step{"first_answer", f.FirstAnswer}) {
		if !s.at.IsZero() {
			out[s.name] = float64(s.at.Sub(from).Microseconds()) / 1000
		}
	}
	return out
}

// Summary tells a complete change from its beginning to its end, in one line.
func (f Failover) Summary() string {
	timeline := f.Timeline()
	did, began := f.To+" took over from "+f.From, f.LastHeard
	if f.To == f.From {
		did = f.To + " is the primary again"
	}
	if f.Kind == registry.KindSwitchover {
		began = f.Asked
	}
	var text strings.Builder
	fmt.Fprintf(&text, "%s in %d ms (%s): began at %s", did, registry.DurationMS(timeline), f.why(), began.UTC().Format(clock))
	for _, step := range [][2]string{
		{"suspected", "suspected"},
		{"declared", "declared failed"},
		{"sealed", "all writes at " + f.To},
		{"committed", f.To + " promoted"},
		{"serving", "serving"},
	} {
		if ms, ok := timeline[step[0]]; ok {
			fmt.Fprintf(&text, ", %s after %.0f ms", step[1], math.Round(ms))
		}
	}
	return text.String()
}

// clock is the form of a time in a line of the log, which has the date.
const clock = "15:04:05.000Z"

// why returns the cause, the reason and the operator, for texts.
func (f Failover) why() string {
	text := f.Cause
	if f.Reason != "" {
		text += ": " + f.Reason
	}
	if f.By != "" {
		text += ", by " + f.By
	}
	if f.Sight != "" {
		text += "; " + f.Sight
	}
	return text
}
