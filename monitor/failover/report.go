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

// firstResponseTimeout is how long a failover report waits for the new primary's first response before it is written to
// the history. An idle cluster never produces one.
const firstResponseTimeout = time.Second

// describeCandidateStatus describes whether the candidate was still in contact with the old primary after this monitor
// lost it, or returns "" if that is unknown. This helps operators distinguish a crash from a network fault. It affects
// no decision, because a primary that no monitor can reach cannot serve clients through the monitors.
func (f *facts) describeCandidateStatus() string {
	c := f.candidate
	localContact, known := f.primaryLastContact()
	if !known || c == f.primary {
		return ""
	}
	agoMS, ok := c.report.LastContactMS[f.primary.name]
	if !ok {
		return ""
	}
	remoteContact := c.liveness().LastContact.Add(-time.Duration(agoMS) * time.Millisecond)
	if f.isSignificantlyLater(remoteContact, localContact) {
		return fmt.Sprintf("%s was in contact with it %s longer than the monitor",
			c.name, remoteContact.Sub(localContact).Round(time.Millisecond))
	}
	return "confirmed by " + c.name
}

// startReport returns the report for the change being decided. It reuses an uncommitted report from declareDown or an
// earlier attempt, and otherwise starts a new one.
func (d *decision) startReport() *Failover {
	f := d.facts
	if report := f.watched.report; report != nil && !report.isCommitted() {
		return report
	}
	report := &Failover{Map: f.id, From: f.primaryName(), SuspectedAt: f.now, DeclaredDeadAt: f.now, LastContact: f.now}
	if lastContact, known := f.primaryLastContact(); known {
		report.LastContact = lastContact
	}
	f.watched.report = report
	return report
}

// updateReport updates the in-progress report after the map configuration has changed from old to config.
//
// Followers maintain their reports too, so that a new leader can still write the report to the history if the old
// leader fails before completion.
func (w *watchedMap) updateReport(reg registry.Registry, old, config protocol.MapConfig, now time.Time) {
	report := w.report
	if report == nil {
		return
	}
	if report.Epoch == 0 && config.Epoch > old.Epoch { // Another monitor made the decision.
		report.Epoch, report.Cause = config.Epoch, causeDown
	}
	switch {
	case report.Epoch == 0 || report.isCommitted() || config.Epoch < report.Epoch:
		// The promotion is still pending, or has already been recorded.
	case config.Epoch > report.Epoch:
		w.report = nil // This monitor never saw the report's epoch.
	default:
		// The registry may have accepted an earlier promotion of a different replica on the same version.
		report.CommittedAt, report.To = now, reg.NodeName(config.Primary.UUID)
	}
}

// finishFailover reports that the new primary is serving, and completes the plan, if any.
func (d *decision) finishFailover() {
	f, watched := d.facts, d.facts.watched
	report := watched.report
	report.ServingAt = f.now
	watched.report, watched.rejection = nil, nil
	d.reevaluate = true
	d.m.emit(Effect{Kind: EffectFailover, Map: f.id, Node: report.To, Report: *report})
	if earlier := watched.finished; earlier != nil {
		// Flush the earlier report, as if it had timed out, before overwriting it.
		watched.writeHistory(d.m, earlier.ServingAt.Add(firstResponseTimeout))
	}
	watched.finished, watched.finishedVersion = report, f.config.Version
	watched.writeHistory(d.m, f.now)
	if p := watched.plan; p != nil {
		watched.plan = nil
		d.m.emit(Effect{Kind: EffectRequestDone, Map: f.id, Node: report.To, Request: p.requestID, Report: *report})
	}
}

// dropFinishedReport is the action on a follower. It discards the report of a finished change and any reason for a
// blocked promotion, because the leader reports both.
func (d *decision) dropFinishedReport() {
	f, watched := d.facts, d.facts.watched
	watched.rejection, watched.loggedWait = nil, ""
	if report := watched.report; report != nil && report.Epoch > 0 && (f.serving || f.config.Epoch > report.Epoch) {
		watched.report = nil
	}
}

// RecordFirstResponse adds to the failover report when the primary of a new epoch first served a request through this
// monitor, and how many requests had been buffered for it.
func (m *Monitor) RecordFirstResponse(
	id protocol.MapID, epoch protocol.Epoch, first time.Time, buffered int, now time.Time,
) {
	watched := m.watchMap(id)
	for _, report := range []*Failover{watched.report, watched.finished} {
		if report.isCommitted() && report.Epoch == epoch && report.FirstResponseAt.IsZero() {
			report.FirstResponseAt, report.BufferedRequests = first, buffered
		}
	}
	watched.writeHistory(m, now)
	m.tickDue = true
}

// writeHistory writes the report of a finished change to the registry's history, once the first response has been
// recorded or firstResponseTimeout has expired.
func (w *watchedMap) writeHistory(m *Monitor, now time.Time) {
	report := w.finished
	if report == nil || (report.FirstResponseAt.IsZero() && now.Sub(report.ServingAt) < firstResponseTimeout) {
		return
	}
	w.finished = nil
	if slices.ContainsFunc(m.reg.History, report.isRecordedAs) {
		return // A previous leader has already recorded it.
	}
	if !report.FirstResponseAt.IsZero() {
		m.emit(Effect{Kind: EffectFirstResponse, Map: report.Map, Node: report.To, Report: *report})
	}
	m.emit(Effect{Kind: EffectPropose, Map: report.Map, Command: registry.Command{RecordEvent: &registry.HistoryEvent{
		Kind:             report.Kind,
		Map:              report.Map,
		Epoch:            report.Epoch,
		Version:          w.finishedVersion,
		Node:             report.To,
		BufferedRequests: report.BufferedRequests,
		FormerPrimary:    report.From,
		Cause:            report.Cause,
		By:               report.By,
		Reason:           report.Reason,
		Note:             report.CandidateStatus,
		TimelineMS:       report.Timeline(),
	}}})
}

// Failover reports the cause and timeline of one primary change, planned or not. Times are by the reporting monitor's
// clock, and are zero for steps that it did not observe.
type Failover struct {
	Map        protocol.MapID
	Kind       registry.EventKind // registry.KindFailover, KindSwitchover or KindForcedFailover
	Epoch      protocol.Epoch     // the new epoch; 0 until a promotion is decided
	From, To   string             // names of the old and new primaries
	Cause      string             // rule name, or "operator"
	Reason, By string             // reason and operator of a planned change
	// CandidateStatus describes whether the new primary was still in contact with the old one. It may be empty.
	CandidateStatus string

	LastContact    time.Time // last contact with the old primary
	SuspectedAt    time.Time // when the old primary became suspect
	DeclaredDeadAt time.Time // when the old primary was declared dead
	RequestedAt    time.Time // when a planned change was requested
	QuiescedAt     time.Time // when the new primary had every record
	CommittedAt    time.Time // when the promotion appeared in the registry
	AcceptedAt     time.Time // when the new primary first reported its epoch
	ServingAt      time.Time // when it reported that it was serving
	// FirstResponseAt is when the new primary first served a request through the monitor. BufferedRequests is the
	// number of requests that the monitor had buffered for it.
	FirstResponseAt  time.Time
	BufferedRequests int
}

// isCommitted reports whether the registry has accepted the promotion. f may be nil.
func (f *Failover) isCommitted() bool { return f != nil && !f.CommittedAt.IsZero() }

// Timeline returns the offset of each observed step in milliseconds, measured from the last contact with the old
// primary or, for a switchover, from the request.
func (f Failover) Timeline() map[string]float64 {
	type step struct {
		name string
		at   time.Time
	}
	start := f.LastContact
	steps := []step{{"suspected", f.SuspectedAt}, {"declared", f.DeclaredDeadAt}, {"requested", f.RequestedAt}}
	if f.Kind == registry.KindSwitchover {
		start = f.RequestedAt
		steps = []step{{"requested", f.RequestedAt}, {"quiesced", f.QuiescedAt}}
	}
	steps = append(steps,
		step{"committed", f.CommittedAt},
		step{"accepted", f.AcceptedAt},
		step{"serving", f.ServingAt},
		step{"first_response", f.FirstResponseAt},
	)
	timeline := map[string]float64{}
	for _, s := range steps {
		if !s.at.IsZero() {
			timeline[s.name] = float64(s.at.Sub(start).Microseconds()) / 1000
		}
	}
	return timeline
}

// Summary returns a one-line description of a completed change, for the log.
func (f Failover) Summary() string {
	const timeOfDay = "15:04:05.000Z" // The log line includes the date.
	timeline := f.Timeline()
	outcome := f.To + " took over from " + f.From
	if f.To == f.From {
		outcome = f.To + " is the primary again"
	}
	start := f.LastContact
	if f.Kind == registry.KindSwitchover {
		start = f.RequestedAt
	}
	var text strings.Builder
	fmt.Fprintf(&text, "%s in %d ms (%s): began at %s",
		outcome, registry.DurationMS(timeline), f.describeCause(), start.UTC().Format(timeOfDay))
	for _, step := range []struct{ name, text string }{
		{"suspected", "suspected"},
		{"declared", "declared failed"},
		{"quiesced", "all writes at " + f.To},
		{"committed", f.To + " promoted"},
		{"serving", "serving"},
	} {
		if ms, ok := timeline[step.name]; ok {
			fmt.Fprintf(&text, ", %s after %.0f ms", step.text, math.Round(ms))
		}
	}
	return text.String()
}

// describeCause returns the cause, followed by any known details.
func (f Failover) describeCause() string {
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

// isRecordedAs reports whether history event e describes the same change.
func (f *Failover) isRecordedAs(e registry.HistoryEvent) bool {
	return e.Map == f.Map && e.Epoch == f.Epoch && (e.Kind == registry.KindFailover || e.Kind == registry.KindSwitchover)
}
