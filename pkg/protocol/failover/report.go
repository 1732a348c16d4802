package failover

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// firstResponseTimeout is how long the report of a change waits for the new primary's first answer, before it is written
// to the history. Without requests there is no answer.
const firstResponseTimeout = time.Second

// describeCandidateStatus says whether the candidate still heard the old primary after this monitor had lost it. It
// returns "" if that is not known. The text helps operators to tell a crash from a network fault. No decision depends
// on it: a primary that no monitor hears cannot serve clients through them.
func (f *facts) describeCandidateStatus() string {
	c := f.candidate
	heardHere, known := f.primaryHeardAt()
	if !known || c == f.primary {
		return ""
	}
	agoMS, ok := c.report.SeenMS[f.primary.name]
	if !ok {
		return ""
	}
	heardThere := c.live().HeardAt.Add(-time.Duration(agoMS) * time.Millisecond)
	// Stored format: package eventlog decodes both texts. Do not reword them.
	if f.isClearlyLater(heardThere, heardHere) {
		return fmt.Sprintf("%s still heard %s %s after this monitor did",
			c.name, f.primary.name, heardThere.Sub(heardHere).Round(time.Millisecond))
	}
	return fmt.Sprintf("%s did not hear %s any more either", c.name, f.primary.name)
}

// startReport returns the report of the change that is being decided. It begins one, unless there is one whose
// promotion is not committed yet: declareDown or an earlier attempt may have begun it.
func (d *decision) startReport() *Failover {
	f := d.facts
	if report := f.watched.report; report != nil && !report.isCommitted() {
		return report
	}
	report := &Failover{Map: f.id, From: f.primaryName(), Suspected: f.now, Declared: f.now, LastHeard: f.now}
	if heardAt, known := f.primaryHeardAt(); known {
		report.LastHeard = heardAt
	}
	f.watched.report = report
	return report
}

// updateReport notes in the report of the change under way that the map's configuration has gone from old to config.
//
// A monitor that does not lead keeps its report up to date, too. If the leader fails before the end, the next one can
// then still write the report to the history.
func (w *watchedMap) updateReport(reg registry.Registry, old, config protocol.MapConfig, now time.Time) {
	report := w.report
	if report == nil {
		return
	}
	if report.Epoch == 0 && config.Epoch > old.Epoch { // Another monitor has decided the change.
		report.Epoch, report.Cause = config.Epoch, causeDown
	}
	switch {
	case report.Epoch == 0 || report.isCommitted() || config.Epoch < report.Epoch:
		// The promotion is still to come, or was noted before.
	case config.Epoch > report.Epoch:
		w.report = nil // This monitor never saw the report's epoch.
	default:
		// The registry may have accepted an earlier promotion on the same version, of another replica.
		report.Committed, report.To = now, reg.NameOf(config.Primary.UUID)
	}
}

// finishFailover reports that the new primary serves, and ends the plan if there is one.
func (d *decision) finishFailover() {
	f, watched := d.facts, d.facts.watched
	report := watched.report
	report.Serving = f.now
	watched.report, watched.rejection = nil, nil
	d.again = true
	d.m.emit(Effect{Kind: EffectFailover, Map: f.id, Node: report.To, Report: *report})
	if earlier := watched.finished; earlier != nil {
		// Write the earlier report now, as if its time were up, before this one takes its place.
		watched.writeHistory(d.m, earlier.Serving.Add(firstResponseTimeout))
	}
	watched.finished, watched.finishedVersion = report, f.config.Version
	watched.writeHistory(d.m, f.now)
	if p := watched.plan; p != nil {
		watched.plan = nil
		d.m.emit(Effect{Kind: EffectRequestDone, Map: f.id, Node: report.To, Request: p.requestID, Report: *report})
	}
}

// dropFinishedReport is the action of a monitor that does not lead. It drops the report of a finished change, and the
// reasons for not promoting a replica, because the leader reports both.
func (d *decision) dropFinishedReport() {
	f, watched := d.facts, d.facts.watched
	watched.rejection, watched.loggedWait = nil, ""
	if report := watched.report; report != nil && report.Epoch > 0 && (f.serving || f.config.Epoch > report.Epoch) {
		watched.report = nil
	}
}

// Responded notes when the primary of a new epoch first answered a request through this monitor, and how many requests
// had been held for it. Both go into the report of the change.
func (m *Monitor) Responded(id protocol.MapID, epoch protocol.Epoch, first time.Time, held int, now time.Time) {
	watched := m.watchMap(id)
	for _, report := range []*Failover{watched.report, watched.finished} {
		if report.isCommitted() && report.Epoch == epoch && report.FirstResponse.IsZero() {
			report.FirstResponse, report.Held = first, held
		}
	}
	watched.writeHistory(m, now)
	m.tickDue = true
}

// writeHistory writes the report of a finished change to the registry's history, once it has the first answer or
// firstResponseTimeout has passed.
func (w *watchedMap) writeHistory(m *Monitor, now time.Time) {
	report := w.finished
	if report == nil || (report.FirstResponse.IsZero() && now.Sub(report.Serving) < firstResponseTimeout) {
		return
	}
	w.finished = nil
	if slices.ContainsFunc(m.reg.History, report.isRecordedAs) {
		return // A former leader saw the end before this monitor did.
	}
	if !report.FirstResponse.IsZero() {
		m.emit(Effect{Kind: EffectResponded, Map: report.Map, Node: report.To, Report: *report})
	}
	// Stored format: package eventlog decodes the detail. Do not reword it.
	m.emit(Effect{Kind: EffectPropose, Map: report.Map, Command: registry.Command{Note: &registry.HistoryEvent{
		Kind:       report.Kind,
		Map:        report.Map,
		Epoch:      report.Epoch,
		Version:    w.finishedVersion,
		Node:       report.To,
		Held:       report.Held,
		Detail:     fmt.Sprintf("%s from %s to %s complete (%s)", report.Kind, report.From, report.To, report.describeCause()),
		TimelineMS: report.Timeline(),
	}}})
}

// Failover is the report of one change of the primary, planned or not: what caused it, and when each step happened.
// The times are by the clock of the reporting monitor. Those of steps that it has not seen are zero.
type Failover struct {
	Map        protocol.MapID
	Kind       string         // registry.KindFailover, KindSwitchover or KindForcedFailover
	Epoch      protocol.Epoch // the new epoch; 0 until a promotion is decided
	From, To   string         // the names of the old and the new primary
	Cause      string         // the name of the rule, or "operator"
	Reason, By string         // why a planned change was begun, and by which operator
	// CandidateStatus is a sentence about whether the new primary still heard the old one. It may be empty.
	CandidateStatus string

	LastHeard time.Time // the old primary's last sign of life
	Suspected time.Time // when the suspicion of the old primary began
	Declared  time.Time // when the old primary was declared down
	Asked     time.Time // when a planned change was requested
	Quiesced  time.Time // when the next primary had every record
	Committed time.Time // when the registry showed the promotion
	Accepted  time.Time // when the new primary was heard in its epoch
	Serving   time.Time // when it reported that it serves
	// FirstResponse is when the new primary first answered a request through the monitor. Held is how many requests had
	// waited there for it.
	FirstResponse time.Time
	Held          int
}

// isCommitted reports whether the registry has accepted the promotion. f may be nil.
func (f *Failover) isCommitted() bool { return f != nil && !f.Committed.IsZero() }

// Timeline returns the milliseconds to each step that was seen. They count from the old primary's last sign of life,
// or for a switchover from its request.
func (f Failover) Timeline() map[string]float64 {
	type step struct {
		name string
		at   time.Time
	}
	start := f.LastHeard
	steps := []step{{"suspected", f.Suspected}, {"declared", f.Declared}, {"asked", f.Asked}}
	if f.Kind == registry.KindSwitchover {
		start = f.Asked
		steps = []step{{"asked", f.Asked}, {"sealed", f.Quiesced}}
	}
	steps = append(steps,
		step{"committed", f.Committed},
		step{"accepted", f.Accepted},
		step{"serving", f.Serving},
		step{"first_answer", f.FirstResponse},
	)
	timeline := map[string]float64{}
	for _, s := range steps {
		if !s.at.IsZero() {
			timeline[s.name] = float64(s.at.Sub(start).Microseconds()) / 1000
		}
	}
	return timeline
}

// Summary describes a complete change from its beginning to its end, in one line for the log.
func (f Failover) Summary() string {
	const timeOfDay = "15:04:05.000Z" // The log line has the date.
	timeline := f.Timeline()
	outcome := f.To + " took over from " + f.From
	if f.To == f.From {
		outcome = f.To + " is the primary again"
	}
	start := f.LastHeard
	if f.Kind == registry.KindSwitchover {
		start = f.Asked
	}
	var text strings.Builder
	fmt.Fprintf(&text, "%s in %d ms (%s): began at %s",
		outcome, registry.DurationMS(timeline), f.describeCause(), start.UTC().Format(timeOfDay))
	for _, step := range []struct{ name, text string }{
		{"suspected", "suspected"},
		{"declared", "declared failed"},
		{"sealed", "all writes at " + f.To},
		{"committed", f.To + " promoted"},
		{"serving", "serving"},
	} {
		if ms, ok := timeline[step.name]; ok {
			fmt.Fprintf(&text, ", %s after %.0f ms", step.text, math.Round(ms))
		}
	}
	return text.String()
}

// describeCause returns the cause, followed by all that is known about it.
func (f Failover) describeCause() string {
	// Stored format: package eventlog expects the cause first and the candidate's view last.
	text := f.Cause
	if f.Reason != "" {
		text += ": " + f.Reason
	}
	if f.By != "" {
		text += ", by " + f.By
	}
	if f.CandidateStatus != "" {
		text += "; " + f.CandidateStatus
	}
	return text
}

// isRecordedAs reports whether an event of the history is a report of the same change.
func (f *Failover) isRecordedAs(e registry.HistoryEvent) bool {
	return e.Map == f.Map && e.Epoch == f.Epoch && (e.Kind == registry.KindFailover || e.Kind == registry.KindSwitchover)
}
