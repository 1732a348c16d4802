package show

import (
	"cmp"
	"fmt"
	"io"

	"understudy.example/pkg/transport/wire"
)

// Explain prints which nodes are eligible for promotion, and what would happen if a primary failed now.
func Explain(w io.Writer, e wire.Explain) error {
	if e.Paused {
		if _, err := fmt.Fprintln(w, wire.Paused); err != nil {
			return err
		}
	}
	switch {
	case len(e.Maps) == 0 && e.Cluster == "":
		_, err := fmt.Fprintln(w, cmp.Or(e.NotJoinedReason, wire.NoClusterState))
		return err
	case len(e.Maps) == 0:
		_, err := fmt.Fprintln(w, wire.NoMap)
		return err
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
	_, err := fmt.Fprintf(w, "map %s: primary %s; rule %s: %s, so: %s\n\nif %s failed now:\n%s\n  lost: %s\n\n",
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
		return "  no node would take over: " + cmp.Or(d.Reason, "no reason given")
	}
	text := fmt.Sprintf("  %s would be promoted within %d ms after a crash, within %d ms after a hang",
		d.Candidate, d.CrashFailoverMS, d.HangFailoverMS)
	if d.Reason != "" {
		return "  " + d.Reason + "\n" + text
	}
	return text
}
