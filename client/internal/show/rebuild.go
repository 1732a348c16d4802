package show

import (
	"fmt"
	"io"
	"time"

	"understudy.example/pkg/transport/wire"
)

// fencingAdvice is the step that follows a forced rebuild. The new registry can neither perform it nor tell whether
// there was a bucket, because the object's name was lost with the old registry.
const fencingAdvice = `next, make sure that the old registry cannot return, or two primaries may accept writes:
- keep each lost machine off until its monitor's data directory has been emptied
- if the cluster had a bucket, delete its old object PREFIX/vote-ID:
  see /usr/share/understudy/docs/disaster-recovery.md#clusters-with-a-bucket`

// Rebuilt prints the result of cluster recover: the nodes' reports, the new primaries, and whether writes may be lost.
func Rebuilt(w io.Writer, rebuilt wire.RebuildResponse) error {
	if err := Evidence(w, rebuilt.Reports); err != nil {
		return err
	}
	// Only the last write is checked, since a writer that fails here also fails there.
	fmt.Fprintf(w, "the registry of cluster %s was rebuilt\n", rebuilt.Cluster)
	for _, m := range rebuilt.Maps {
		primary := rebuilt.Node
		for _, n := range rebuilt.Reports {
			if n.UUID == m.Primary.UUID {
				primary = n.Name
			}
		}
		fmt.Fprintf(w, "%s is the primary of map %s in epoch %d, version %d\n", primary, m.Name, m.Epoch, m.Version)
	}
	if !rebuilt.Serving {
		fmt.Fprintln(w, "not serving yet: see understudy status")
	}
	text := "no acknowledged writes were lost"
	if rebuilt.Loss != "" {
		text = "acknowledged writes may be lost: " + rebuilt.Loss + "\n" + fencingAdvice
	}
	_, err := fmt.Fprintln(w, text)
	return err
}

// Admitted prints the result of node admit --confirm-stopped.
func Admitted(w io.Writer, m wire.MoveResponse) error {
	_, err := fmt.Fprintf(w, "admitted the replacement for %s at %s (previously %s); "+
		"understudy status shows whether a map needs a forced failover or a restore\n", m.Node, m.Address, m.From)
	return err
}

// Evidence prints the latest report from each node.
func Evidence(w io.Writer, reports []wire.NodeEvidence) error {
	t := newTable(w, "NODE", "STATE", "MAP", "EPOCH", "VERSION", "POSITION", "SERVING",
		"LAST SEEN", "CLUSTER", "ADDRESS")
	for _, n := range reports {
		age := time.Duration(n.AgeMS) * time.Millisecond
		state := string(n.State)
		if !n.Running {
			age, state = age.Round(time.Second), "down"
		}
		if len(n.Maps) == 0 {
			t.row(n.Name, state, "", "", "", "", "", age.String(), n.Cluster, n.Address)
		}
		for _, m := range n.Maps {
			t.row(n.Name, state, m.Name, num(m.Epoch), num(m.Version), m.Position.String(), yesNo(m.Serving && n.Running),
				age.String(), n.Cluster, n.Address)
		}
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}
