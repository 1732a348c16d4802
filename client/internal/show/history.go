package show

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// History prints the event history, oldest first. v supplies the client wait times and may be zero.
func History(w io.Writer, h registry.History, v webui.View) error {
	t := newTable(w, "TIME", "KIND", "MAP", "EPOCH", "NODE", "DETAIL")
	for _, e := range h.Events {
		epoch := ""
		if e.Epoch > 0 {
			epoch = num(e.Epoch)
		}
		entry := eventlog.Describe(e)
		detail := entry.Message
		if e.TimelineMS != nil {
			detail += waitClause(v.ChangeByReport(e.ID)) + formatTimeline(e)
		}
		t.row(timestamp(e.At), entry.Label, e.MapName, epoch, e.Node, detail)
	}
	return t.flush()
}

// waitClause returns a clause such as ": no measured request took longer than 26 ms", or "" if the wait is unknown.
func waitClause(c webui.Change) string {
	if c.Wait == "" {
		return ""
	}
	return ": " + c.Wait
}

// formatTimeline formats the steps of a primary change and the number of buffered requests. It returns "" for other
// events.
func formatTimeline(e registry.HistoryEvent) string {
	text := formatSteps(e.Kind, e.TimelineMS)
	if e.BufferedRequests > 0 {
		text += fmt.Sprintf(", %d requests buffered", e.BufferedRequests)
	}
	return text
}

// stepNames holds the display names that differ from the stored name of a step.
var stepNames = map[string]string{
	"declared": "declared down", "first_response": "first response",
}

// formatSteps formats the steps of a primary change chronologically. ms maps each step to its time in milliseconds.
func formatSteps(kind registry.EventKind, ms map[string]float64) string {
	if len(ms) == 0 {
		return ""
	}
	names := slices.SortedFunc(maps.Keys(ms), func(a, b string) int {
		return cmp.Or(cmp.Compare(ms[a], ms[b]), cmp.Compare(a, b))
	})
	for i, name := range names {
		names[i] = fmt.Sprintf("%s %.0f ms", cmp.Or(stepNames[name], name), math.Round(ms[name]))
	}
	start := "the last heartbeat"
	if kind == registry.KindSwitchover {
		start = "the request"
	}
	return "; steps since " + start + ": " + strings.Join(names, ", ")
}

// HistoryLine prints one history event.
func HistoryLine(w io.Writer, e registry.HistoryEvent) error {
	name, epoch := "", ""
	if e.MapName != "" {
		name = "map " + e.MapName + ", "
	}
	if e.Epoch > 0 {
		epoch = fmt.Sprintf(" (%sepoch %d)", name, e.Epoch)
	}
	entry := eventlog.Describe(e)
	_, err := fmt.Fprintf(w, "%s  %s: %s%s%s\n", timestamp(e.At), entry.Label, oneLine(entry.Message), epoch, formatTimeline(e))
	return err
}

// PrimaryLine prints a map's current primary for cluster events, omitting the name of the default map.
func PrimaryLine(w io.Writer, at time.Time, e wire.PrimaryEvent) error {
	text := fmt.Sprintf("primary is %s at %s, epoch %d", e.Name, e.Address, e.Epoch)
	switch {
	case e.Dropped:
		text = "deleted"
	case e.Name == "":
		text = "no primary"
	case !e.Serving:
		text += ", not serving"
	}
	if e.Map != protocol.DefaultMap {
		text = "map " + e.MapName + ": " + text
	}
	_, err := fmt.Fprintf(w, "%s  %s\n", timestamp(at), text)
	return err
}

// Takeover prints which node replaced a killed primary. If the client wait is unknown, it prints how long the map may
// have had no primary. report and change may be zero.
func Takeover(w io.Writer, killed string, m wire.MapStatus, report registry.HistoryEvent, change webui.Change) error {
	text := fmt.Sprintf("%s took over in epoch %d (%s)%s", m.Primary, m.Epoch, registry.KindFailover, waitClause(change))
	if change.WaitMS == 0 && report.TimelineMS != nil {
		text += fmt.Sprintf("; it served %d ms after the last heartbeat of %s", registry.DurationMS(report.TimelineMS), killed)
	}
	_, err := fmt.Fprintln(w, text)
	return err
}

// PrimaryChanged prints the result of a switchover or failover. An empty Kind means the node was already the primary.
func PrimaryChanged(w io.Writer, c wire.PrimaryChangeResponse, change webui.Change) error {
	if c.Kind == "" {
		_, err := fmt.Fprintf(w, "%s is already the primary\n", c.To)
		return err
	}

	var text strings.Builder
	fmt.Fprintf(&text, "%s took over from %s in epoch %d (%s)%s\n", c.To, c.From, c.Epoch, c.Kind, waitClause(change))
	if c.Loss != "" {
		fmt.Fprintf(&text, "lost: %s\n", c.Loss)
	}
	if len(c.Moved) > 0 {
		fmt.Fprintf(&text, "%s also took over %s\n", c.To, diagnose.MapNames(c.Moved))
	}
	for _, m := range c.LeftBehind {
		fmt.Fprintf(&text, "map %s stayed on %s: %s\n", m.Map, c.From, m.Reason)
	}

	_, err := io.WriteString(w, text.String())
	return err
}
