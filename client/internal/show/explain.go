package show

import (
	"cmp"
	"fmt"
	"io"

	"understudy.example/pkg/transport/wire"
)

// Explain prints which nodes could take over, and what would happen if a primary failed now.
func Explain(w io.Writer, e wire.Explain) error {
	if e.Paused {
		if _, err := fmt.Fprintln(w, wire.Paused); err != nil {
			return err
		}
	}
	switch {
	case len(e.Maps) == 0 && e.Cluster == "":
		_, err := fmt.Fprintln(w, cmp.Or(e.Unknown, wire.NotKnown))
		return err
	case len(e.Maps) == 0:
		_, err := fmt.Fprintln(w, wire.NoMap)
		return err
	}
	for _, g := range e.Maps {
		if err := explanation(w, g); err != nil {
			return err
		}
	}
	return nil
}

func explanation(w io.Writer, g wire.Explanation) error {
	_, err := fmt.Fprintf(w, "map %s: primary %s; rule %s: %s, so: %s\n\nif %s failed now:\n%s\n  lost: %s\n\n",
		g.Name, orNone(g.Primary), g.Rule, g.When, g.Does, cmp.Or(g.Primary, "the primary"), takeover(g.IfPrimaryDied), g.IfPrimaryDied.Loss)
	if err != nil {
		return err
	}
	t := newTable(w, "NODE", "IN SYNC", "CAN BE PROMOTED", "WHY NOT")
	for _, n := range g.Nodes {
		t.row(n.Name, yesNo(n.InSync), yesNo(n.CanBePromoted), n.Why)
	}
	return t.end()
}

func takeover(d wire.IfPrimaryDied) string {
	if d.Candidate == "" {
		return "  no node would take over: " + cmp.Or(d.Reason, "no reason given")
	}
	return fmt.Sprintf("  %s would be promoted within %d ms after a crash, within %d ms after a hang", d.Candidate, d.CrashedMS, d.SilentMS)
}
