package show

import (
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Target dimensions of the short status.
const (
	shortLines   = 10
	shortColumns = 80
)

// Target dimensions of the status of a cluster with a single fault.
const (
	faultLines   = 15
	faultColumns = 100
)

// ShortStatus prints only the findings for an unhealthy cluster, and a few lines for a healthy cluster with one map.
// Otherwise it falls back to [Status].
func ShortStatus(w io.Writer, c wire.Cluster) error {
	findings := diagnose.Check(c, time.Now())
	verdict := findings.Verdict(c.Maps)
	if findings.MaxSeverity() > diagnose.Info {
		return writeFaultStatus(w, verdict, findings)
	}
	if !fitsShortStatus(c) {
		return Status(w, c)
	}
	// Scripts parse the map table and the multi-monitor table, so keep each as long as it fits.
	lines := shortStatusLines(c, verdict, true, len(c.Monitors) > 1)
	if !fitsShortLayout(lines) {
		lines = shortStatusLines(c, verdict, true, false)
	}
	if !fitsShortLayout(lines) {
		lines = shortStatusLines(c, verdict, false, false)
	}
	_, err := fmt.Fprintln(w, strings.Join(lines, "\n"))
	return err
}

// writeFaultStatus prints the verdict and the findings. If they are too long, it shortens consequences to their titles.
func writeFaultStatus(w io.Writer, verdict string, findings diagnose.Findings) error {
	footer := []string{"", "Details: understudy status -o table, understudy failover --dry-run"}
	lines := findingLines(verdict, findings, faultColumns)
	if len(lines)+len(footer) > faultLines {
		for i, f := range findings {
			if f.Cause != nil {
				findings[i].Message = f.Title
			}
		}
		lines = findingLines(verdict, findings, faultColumns)
	}
	_, err := fmt.Fprintln(w, strings.Join(append(lines, footer...), "\n"))
	return err
}

// findingLines returns the verdict followed by the findings, with consequences indented under their cause.
func findingLines(verdict string, findings diagnose.Findings, columns int) []string {
	lines := wrap(strings.Fields(verdict), columns)
	for _, f := range findings.Merged() {
		indent, bullet := "", "- "
		if f.Cause != nil {
			indent = "  "
		}
		words := append(wordOrCommand.FindAllString(f.Message, -1), "["+string(f.Code)+"]")
		for _, line := range wrap(words, columns-len(indent+bullet)) {
			lines, bullet = append(lines, indent+bullet+line), "  "
		}
	}
	return lines
}

// wordOrCommand matches the units of line wrapping. Commands are never split, so that they can be copied.
var wordOrCommand = regexp.MustCompile(`understudy( [^\s,;]*[^\s,;.]){1,6}\S*|\S+`)

// fitsShortStatus reports whether a healthy cluster has nothing that only [Status] would show, such as an upgrade, an
// asynchronous standby, chained replication or a secret rotation.
func fitsShortStatus(c wire.Cluster) bool {
	if len(c.Maps) != 1 || len(c.Monitors) == 0 || c.Leader == "" {
		return false
	}
	if m := c.Maps[0]; m.Hidden || len(m.Leaving) > 0 || !m.Failover.Possible {
		return false
	}
	for _, p := range c.Programs {
		if p != c.Monitors[0].Build || p.Release == "" || p.FeatureLevel != c.FeatureLevel {
			return false
		}
	}
	for _, n := range c.Nodes {
		steady := n.State == protocol.StatePrimary || n.State == protocol.StateStandby || n.State == protocol.StateSpare
		if !steady || n.Describe(n.State) != string(n.State) {
			return false
		}
		for _, replica := range n.Maps {
			if replica.State != n.State || upstreamSuffix(c, replica) != "" {
				return false
			}
		}
	}
	return c.Settings.Reads != protocol.ReadsSpread && sectionLines(c, writeEncryption) == nil
}

// shortStatusLines renders the short status, showing the map and the monitors either as tables or as text.
func shortStatusLines(c wire.Cluster, headline string, mapTable, monitorTable bool) []string {
	lines := strings.Split(strings.Replace(headline, ". ", ".\n", 1), "\n")
	if !fitsShortLayout(lines) {
		lines = wrap(strings.SplitAfter(headline, ", "), shortColumns)
	}
	lines = append(lines, "")
	if m := c.Maps[0]; mapTable {
		lines = append(lines, sectionLines(c, writeMaps)...)
	} else {
		lines = append(lines, fmt.Sprintf("epoch %d, in sync: %s", m.Epoch, strings.Join(m.InSync, ", ")))
	}
	lines = append(lines, "")
	if monitorTable {
		lines = append(lines, sectionLines(c, writeMonitors)...)
	}
	lines = append(lines, wrap(processList(c, !monitorTable), shortColumns)...)
	for _, note := range []string{c.VIPHolders(), c.BackupAge(time.Now())} {
		if note != "" {
			lines = append(lines, note)
		}
	}
	if len(lines) > shortLines {
		lines = slices.DeleteFunc(lines, func(line string) bool { return line == "" })
	}
	return lines
}

// longID matches the timestamp and commit hash in the version of a development build.
var longID = regexp.MustCompile(`([0-9a-f]{8})[0-9a-f]{4,}`)

// processList returns list items for the processes and their version.
func processList(c wire.Cluster, withMonitors bool) (items []string) {
	for _, n := range c.Nodes {
		role := string(n.State) + " "
		if !withMonitors && n.State != protocol.StateSpare { // space is tight, and the map table shows the roles
			role = ""
		}
		items = append(items, fmt.Sprintf("%s%s at %s, ", role, n.Name, n.Address))
	}
	if withMonitors {
		for _, m := range c.MonitorProcesses() {
			kind := "monitor"
			if m.Leader && len(c.Monitors) > 1 {
				kind = "leader monitor"
			}
			items = append(items, fmt.Sprintf("%s %s at %s, ", kind, m.Name, m.Address))
		}
		if b, ok := c.Witness(); ok {
			items = append(items, "witness "+b.Name+" with "+strings.Join(b.InSync, " and ")+" ", "at "+b.Address+", ")
		}
	}
	return append(items, "version "+longID.ReplaceAllString(c.Monitors[0].Build.Release, "$1"))
}

// sectionLines returns the output of a [Status] section, without leading or trailing blank lines.
func sectionLines(c wire.Cluster, section func(io.Writer, wire.Cluster) error) []string {
	var text strings.Builder
	_ = section(&text, c) // in-memory writes cannot fail
	if text.Len() == 0 {
		return nil
	}
	return strings.Split(strings.TrimSpace(text.String()), "\n")
}

// wrap joins items with spaces into lines of at most columns characters, without splitting an item.
func wrap(items []string, columns int) (lines []string) {
	for _, item := range items {
		item = strings.TrimSuffix(oneLine(item), " ")
		if last := len(lines) - 1; last >= 0 && utf8.RuneCountInString(lines[last]+" "+item) <= columns {
			lines[last] += " " + item
		} else {
			lines = append(lines, item)
		}
	}
	return lines
}

func fitsShortLayout(lines []string) bool {
	return len(lines) <= shortLines && !slices.ContainsFunc(lines, isTooWide)
}

func isTooWide(line string) bool { return utf8.RuneCountInString(line) > shortColumns }
