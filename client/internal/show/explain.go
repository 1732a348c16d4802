package show

import (
	"cmp"
	"fmt"
	"io"
	"time"

	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// Explain prints the findings for c, which nodes are eligible for promotion, and what would happen if a primary failed now.
func Explain(w io.Writer, e wire.Explain, c wire.Cluster) error {
	for _, block := range findingBlocks(diagnose.Check(c, time.Now()), false) {
		if _, err := fmt.Fprintln(w, block); err != nil {
			return err
		}
	}

	for _, m := range e.Maps {
		if err := writeExplanation(w, m); err != nil {
			return err
		}
	}
	return nil
}

// writeExplanation prints the part of [Explain] for one map.
func writeExplanation(w io.Writer, m wire.Explanation) error {
	_, err := fmt.Fprintf(w, "map %s: primary %s; rule %s: %s, so: %s\n\nif %s failed now:\n%s\n  %s\n\n",
		m.Name, orNone(m.Primary), m.Rule, m.Condition, m.Action,
		cmp.Or(m.Primary, "the primary"), describePromotion(m.Prediction), m.Prediction.Loss)
	if err != nil {
		return err
	}
	t := newTable(w, "NODE", "IN SYNC", "CAN BE PROMOTED", "WHY NOT")
	for _, n := range m.Nodes {
		t.row(n.Name, yesNo(n.InSync), yesNo(n.CanBePromoted), n.Reason)
	}
	return t.flush()
}

// describePromotion describes which node would be promoted and how soon, or why none would be.
func describePromotion(d wire.FailoverPrediction) string {
	if d.Candidate == "" {
		return "  no node would take over: " + cmp.Or(d.Reason.WithUnsafeStep(), "no reason given")
	}
	text := fmt.Sprintf("  %s would be promoted within %d ms after a crash, within %d ms after a hang",
		d.Candidate, d.CrashFailoverMS, d.HangFailoverMS)
	if d.Reason.Code != "" {
		return "  " + d.Reason.Error() + "\n" + text
	}
	return text
}
