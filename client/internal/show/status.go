package show

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Status prints the cluster's status.
func Status(w io.Writer, c wire.Cluster) error {
	if _, err := fmt.Fprintf(w, "cluster %s, led by %s (term %d)\n", orNone(c.Cluster), orNone(c.Leader), c.Term); err != nil {
		return err
	}
	for _, part := range []func(io.Writer, wire.Cluster) error{summary, allMaps, virtualAddress, reads, nodes, refused, monitors, versions, encryption} {
		if err := part(w, c); err != nil {
			return err
		}
	}
	return nil
}

// summary prints what the page says first: the sentence that matters most, and all problems.
func summary(w io.Writer, c wire.Cluster) error {
	v := page.NewView("this monitor", c, page.Everything())
	lines := []string{v.Summary}
	for _, problem := range v.Problems {
		lines = append(lines, "- "+problem)
	}
	_, err := fmt.Fprint(w, strings.Join(lines, "\n")+"\n\n")
	return err
}

func allMaps(w io.Writer, c wire.Cluster) error {
	t := newTable(w, "MAP", "EPOCH", "VERSION", "PRIMARY", "SERVING", "IN SYNC", "FAILOVER")
	for _, g := range c.Maps {
		t.row(g.Name, num(g.Epoch), num(g.Version), g.Primary, yesNo(g.Serving), strings.Join(g.InSync, ", "), Failover(g.Failover))
	}
	if err := t.end(); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}

// virtualAddress prints a line if the nodes have a virtual address.
func virtualAddress(w io.Writer, c wire.Cluster) error {
	if c.AddressHolders() == "" {
		return nil
	}
	_, err := fmt.Fprint(w, c.AddressHolders()+"\n\n")
	return err
}

// reads prints a line if reads are spread over all replicas.
func reads(w io.Writer, c wire.Cluster) error {
	if c.Settings.Reads != protocol.ReadsSpread {
		return nil
	}
	_, err := fmt.Fprint(w, "reads through a monitor are spread over all in-sync replicas\n\n")
	return err
}

// Failover returns whether a failover is possible now.
func Failover(f wire.FailoverView) string {
	if f.Possible {
		return "possible, to " + orNone(f.Candidate)
	}
	return "not possible: " + cmp.Or(f.Reason, "no reason given")
}

func nodes(w io.Writer, c wire.Cluster) error {
	t := newTable(w, "NODE", "MAP", "ROLE", "STATE", "POSITION", "LAG", "HEARTBEAT", "ADDRESS")
	for _, n := range c.Nodes {
		if len(n.Maps) == 0 {
			t.row(n.Name, "", "", n.Describe(n.State), "", "", heartbeatAge(n.HeartbeatAgeMS), n.Address)
		}
		for _, g := range n.Maps {
			t.row(n.Name, g.Name, string(g.Role), n.Describe(g.State)+chained(c, g), g.Position.String(), lag(g), heartbeatAge(n.HeartbeatAgeMS), n.Address)
		}
	}
	if err := t.end(); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}

// chained returns from which standby a standby gets its records, or "" if from the primary.
func chained(c wire.Cluster, g wire.NodeMapView) string {
	for _, of := range c.Maps {
		if of.Map == g.Map && g.Upstream != "" && g.Upstream != of.Primary {
			return " (from " + g.Upstream + ")"
		}
	}
	return ""
}

func monitors(w io.Writer, c wire.Cluster) error {
	t := newTable(w, "MONITOR", "LEADER", "REACHABLE", "ADDRESS")
	for _, m := range c.Monitors {
		t.row(m.Name, yesNo(m.Leader), yesNo(m.Reachable), m.Address)
	}
	return t.end()
}

// versions prints a row for each program that runs in the cluster.
func versions(w io.Writer, c wire.Cluster) error {
	var order []protocol.Program
	names := map[protocol.Program][]string{}
	for name, p := range c.Programs {
		if names[p] == nil {
			order = append(order, p)
		}
		names[p] = append(names[p], name)
	}
	if _, err := fmt.Fprintln(w); err != nil {
		return err
	}
	t := newTable(w, "VERSION", "FEATURE LEVEL", "PROCESSES")
	for _, p := range order {
		level := num(p.Level)
		switch {
		case p.Release == "":
			level = ""
		case p.Level != c.Level:
			level += " (in use: " + num(c.Level) + ")"
		}
		t.row(cmp.Or(p.Release, "not known"), level, strings.Join(names[p], ", "))
	}
	return t.end()
}

func lag(g wire.NodeMapView) string {
	if g.LagRecords == 0 && g.CopiesBehindMS == 0 {
		return "0"
	}
	if g.CopiesBehindMS < 1000 && g.LagBytes == 0 {
		return fmt.Sprintf("%d records, %d ms", g.LagRecords, g.CopiesBehindMS)
	}
	return fmt.Sprintf("%d records, %s", g.LagRecords, g.Behind())
}

func heartbeatAge(ms int64) string {
	if ms < 0 {
		return "not heard yet"
	}
	return (time.Duration(ms) * time.Millisecond).String()
}

// refused prints the nodes that send heartbeats but are refused.
func refused(w io.Writer, c wire.Cluster) error {
	if len(c.Refused) == 0 {
		return nil
	}
	if _, err := fmt.Fprintln(w, "REFUSED NODES"); err != nil {
		return err
	}
	return Witnesses(w, c.Refused)
}

// encryption prints which processes have which line of the secret, unless all have the same, and
// who comes without encryption.
func encryption(w io.Writer, c wire.Cluster) error {
	var all, lines, plain []string
	having := map[string][]string{} // processes by line
	for _, p := range processes(c) {
		all = append(all, p.name)
		for _, line := range p.Lines {
			if having[line] == nil {
				lines = append(lines, line)
			}
			having[line] = append(having[line], p.name)
		}
		for _, host := range p.Plain {
			plain = append(plain, host+" at "+p.name)
		}
	}
	if len(lines) > 1 {
		fmt.Fprintln(w)
		t := newTable(w, "SECRET", "PROCESSES")
		for _, line := range lines {
			names := strings.Join(having[line], ", ")
			if slices.Equal(having[line], all) {
				names = "all"
			}
			t.row(line, names)
		}
		if err := t.end(); err != nil {
			return err
		}
	}
	if len(plain) == 0 {
		return nil
	}
	_, err := fmt.Fprintf(w, "\nwithout encryption in the last ten minutes: %s\n", strings.Join(plain, ", "))
	return err
}

// secured is a process with its encryption.
type secured struct {
	name string
	wire.Encryption
}

// processes returns the running processes. Those without a secret have the line "none".
func processes(c wire.Cluster) (all []secured) {
	add := func(name string, e *wire.Encryption) {
		if e == nil {
			e = &wire.Encryption{Lines: []string{"none"}}
		}
		all = append(all, secured{name, *e})
	}
	for _, m := range c.Monitors {
		if m.Reachable {
			add(m.Name, m.Encryption)
		}
	}
	for _, n := range c.Nodes {
		if n.HeartbeatAgeMS >= 0 && !n.Removed {
			add(n.Name, n.Encryption)
		}
	}
	return all
}
