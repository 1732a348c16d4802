package failover

import (
	"fmt"
	"math"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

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
