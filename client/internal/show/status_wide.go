package show

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// writeDetails prints the tables that only the wide status has.
func writeDetails(w io.Writer, c wire.Cluster) error {
	source := fmt.Sprintf("led by %s (term %d)", orNone(c.Leader), c.Term)
	if c.SourceNode != "" {
		source = "as reported by " + c.SourceNode + " (no monitor reachable)"
	}
	if _, err := fmt.Fprintf(w, "\ncluster %s, %s\n\n", orNone(c.Cluster), source); err != nil {
		return err
	}
	sections := []func(io.Writer, wire.Cluster) error{
		writeMaps, writeNodes, writeRejectedNodes, writeMonitors, writeVersions,
	}
	for _, section := range sections {
		if err := section(w, c); err != nil {
			return err
		}
	}
	return nil
}

// Summary prints a headline followed by a list of problems.
func Summary(w io.Writer, headline string, problems []string) error {
	_, err := fmt.Fprintln(w, strings.Join(append([]string{headline}, problems...), "\n- "))
	return err
}

func writeMaps(w io.Writer, c wire.Cluster) error {
	if len(c.NodesForRebuild()) > 0 {
		return nil // the real maps appear under the rejected nodes; this table would only repeat the headline
	}
	t := newTable(w, "MAP", "EPOCH", "VERSION", "PRIMARY", "SERVING", "IN SYNC", "FAILOVER")
	for _, m := range c.Maps {
		t.row(m.Name, num(m.Epoch), num(m.Version), m.Primary, yesNo(m.Serving),
			strings.Join(m.InSync, ", "), Failover(m.Failover))
	}
	if err := t.flush(); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}

// Failover describes the current failover candidate, or why failover is impossible.
func Failover(f wire.FailoverStatus) string {
	switch {
	case f.Possible:
		return "possible, to " + orNone(f.Candidate)
	case f.Candidate != "":
		return "limited: " + f.Reason.Summary
	}
	return "not possible: " + cmp.Or(f.Reason.Summary, "no reason given")
}

func writeNodes(w io.Writer, c wire.Cluster) error {
	if err := Nodes(w, c); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}

// Nodes prints one row per replica, and one for each node without replicas.
func Nodes(w io.Writer, c wire.Cluster) error {
	t := newTable(w, "NODE", "MAP", "ROLE", "STATE", "POSITION", "LAG", "HEARTBEAT", "ADDRESS")
	for _, n := range c.Nodes {
		if len(n.Maps) == 0 {
			t.row(n.Name, "", "", n.Describe(n.State), "", "", heartbeatAge(n.HeartbeatAgeMS), n.Address)
		}
		for _, replica := range n.Maps {
			state := n.Describe(replica.State) + upstreamSuffix(c, replica)
			t.row(n.Name, replica.Name, string(replica.Role), state, replica.Position.String(), formatLag(replica),
				heartbeatAge(n.HeartbeatAgeMS), n.Address)
		}
	}
	return t.flush()
}

// upstreamSuffix names the standby that a chained replica replicates from. It returns "" if the upstream is the primary.
func upstreamSuffix(c wire.Cluster, replica wire.NodeMapStatus) string {
	for _, m := range c.Maps {
		if m.Map == replica.Map && replica.Upstream != "" && replica.Upstream != m.Primary {
			return " (from " + replica.Upstream + ")"
		}
	}
	return ""
}

func writeMonitors(w io.Writer, c wire.Cluster) error {
	if witness, ok := c.Witness(); ok {
		return writeMonitorsWithWitness(w, c.MonitorProcesses(), witness)
	}
	t := newTable(w, "MONITOR", "LEADER", "REACHABLE", "ADDRESS")
	for _, m := range c.Monitors {
		t.row(m.Name, yesNo(m.Leader), yesNo(m.Reachable), m.Address)
	}
	return t.flush()
}

// writeMonitorsWithWitness prints the monitor table with a row for the witness and a column for its in-sync set.
func writeMonitorsWithWitness(w io.Writer, processes []wire.MonitorStatus, witness wire.MonitorStatus) error {
	t := newTable(w, "MONITOR", "LEADER", "REACHABLE", "LISTED IN BUCKET", "ADDRESS")
	for _, m := range processes {
		inWitness := "unknown"
		if witness.Reachable {
			inWitness = yesNo(slices.Contains(witness.InSync, m.Name))
		}
		t.row(m.Name, yesNo(m.Leader), yesNo(m.Reachable), inWitness, m.Address)
	}
	t.row(witness.Name, "", yesNo(witness.Reachable), "", witness.Address)
	return t.flush()
}

// writeVersions prints one row per running release and feature level, listing its processes.
func writeVersions(w io.Writer, c wire.Cluster) error {
	var order []protocol.BuildInfo
	names := map[protocol.BuildInfo][]string{}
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
		level := num(p.FeatureLevel)
		switch {
		case p.Release == "":
			level = ""
		case p.FeatureLevel != c.FeatureLevel:
			level += " (in use: " + num(c.FeatureLevel) + ")"
		}
		t.row(cmp.Or(p.Release, "unknown"), level, strings.Join(names[p], ", "))
	}
	return t.flush()
}

// formatLag returns how far a replica is behind its primary.
func formatLag(replica wire.NodeMapStatus) string {
	if replica.LagRecords == 0 && replica.ReplicaLagMS == 0 {
		return "0"
	}
	if replica.ReplicaLagMS < 1000 && replica.LagBytes == 0 {
		return fmt.Sprintf("%d records, %d ms", replica.LagRecords, replica.ReplicaLagMS)
	}
	return fmt.Sprintf("%d records, %s", replica.LagRecords, replica.LagText())
}

func heartbeatAge(ms int64) string {
	if ms < 0 {
		return "never"
	}
	return (time.Duration(ms) * time.Millisecond).String()
}

// writeRejectedNodes prints the nodes whose heartbeats are rejected.
func writeRejectedNodes(w io.Writer, c wire.Cluster) error {
	if len(c.Rejected) == 0 || c.Cluster == "" { // A monitor that has not loaded its registry knows no node.
		return nil
	}
	if _, err := fmt.Fprintln(w, "REJECTED NODES"); err != nil {
		return err
	}
	return Evidence(w, c.Rejected)
}

// writeEncryption prints which processes use each secret in the secret file, which shows the progress of a secret
// rotation, unless only one secret is in use. It also lists hosts that recently connected without encryption.
func writeEncryption(w io.Writer, c wire.Cluster) error {
	var all, lines, plaintextHosts []string
	namesBySecret := map[string][]string{}
	for _, p := range runningProcesses(c) {
		all = append(all, p.name)
		for _, line := range p.SecretIDs {
			if namesBySecret[line] == nil {
				lines = append(lines, line)
			}
			namesBySecret[line] = append(namesBySecret[line], p.name)
		}
		for _, host := range p.PlaintextHosts {
			plaintextHosts = append(plaintextHosts, host+" at "+p.name)
		}
	}
	if len(lines) > 1 {
		fmt.Fprintln(w)
		t := newTable(w, "SECRET", "PROCESSES")
		for _, line := range lines {
			names := strings.Join(namesBySecret[line], ", ")
			if slices.Equal(namesBySecret[line], all) {
				names = "all"
			}
			t.row(line, names)
		}
		if err := t.flush(); err != nil {
			return err
		}
	}
	if len(plaintextHosts) == 0 {
		return nil
	}
	_, err := fmt.Fprintf(w, "\nunencrypted connections in the last ten minutes: %s\n", strings.Join(plaintextHosts, ", "))
	return err
}

// processEncryption is the encryption state of one monitor or node.
type processEncryption struct {
	name string
	wire.Encryption
}

// runningProcesses returns the reachable monitors and the nodes that have sent a heartbeat. A process without a secret
// is assigned the ID "none".
func runningProcesses(c wire.Cluster) (all []processEncryption) {
	add := func(name string, e *wire.Encryption) {
		if e == nil {
			e = &wire.Encryption{SecretIDs: []string{"none"}}
		}
		all = append(all, processEncryption{name, *e})
	}
	for _, m := range c.MonitorProcesses() {
		if m.Reachable {
			add(m.Name, m.Encryption)
		}
	}
	for _, n := range c.Nodes {
		// The monitor may know when a node was last seen without having its heartbeat, and so its secrets.
		isUnknown := n.Encryption == nil && n.State == protocol.StateUnreachable
		if n.HeartbeatAgeMS >= 0 && !n.Removed && !isUnknown {
			add(n.Name, n.Encryption)
		}
	}
	return all
}
