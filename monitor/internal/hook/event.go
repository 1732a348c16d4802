package hook

import (
	"cmp"
	"fmt"
	"net"
	"strings"
	"time"

	"understudy.example/pkg/daemon/eventlog"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// maxNamedFaults limits the root causes in an alert's text, which must fit on a phone.
const maxNamedFaults = 3

// Event is the JSON payload that a command receives on stdin and a webhook receives as its body.
type Event struct {
	V       int            `json:"v"`
	ID      uint64         `json:"id"` // unchanged on redelivery
	Event   string         `json:"event"`
	Cluster string         `json:"cluster"`
	Map     string         `json:"map"` // the map's name; Map, Epoch and Node are zero in an alert
	Epoch   protocol.Epoch `json:"epoch"`
	Node    string         `json:"node"`
	Detail  string         `json:"detail"`
	At      time.Time      `json:"at"`
	// Text is one line for a person: the machine, the problem and the next step. Chat webhooks display this field.
	Text string `json:"text"`
	// Codes lists the findings that an alert covers, as in [wire.Alert].
	Codes []string `json:"codes,omitempty"`
	// DurationMS is the duration of a primary change. It is omitted for other events.
	DurationMS int64 `json:"duration_ms,omitempty"`
}

func shouldDeliver(kind registry.EventKind) bool {
	return kind == registry.KindFailover || kind == registry.KindSwitchover || kind == registry.KindForcedFailover ||
		kind == registry.KindNoSpare
}

// newEvent converts an event of the cluster's history.
func newEvent(cluster string, e registry.HistoryEvent) Event {
	mapName := cmp.Or(e.MapName, protocol.DefaultMapName)
	detail := eventlog.Describe(e).Message

	text := fmt.Sprintf("Understudy on %s, map %s: %s.", e.Node, mapName, detail)
	text += map[registry.EventKind]string{ // The detail of no-spare already ends with the next step.
		registry.KindFailover:       " Check " + cmp.Or(e.FormerPrimary, e.Node) + ", and run understudy status",
		registry.KindSwitchover:     " If you did not expect this, run understudy status",
		registry.KindForcedFailover: " Check the application's data, because writes may be lost.",
	}[e.Kind]

	return Event{
		V:          1,
		ID:         e.ID,
		Event:      string(e.Kind),
		Cluster:    cluster,
		Map:        mapName,
		Epoch:      e.Epoch,
		Node:       e.Node,
		Detail:     detail,
		At:         e.At,
		Text:       text,
		DurationMS: registry.DurationMS(e.TimelineMS),
	}
}

// newAlertEvent describes an alert that the named monitor sends. An unhealthy one needs at least one root cause.
func newAlertEvent(alert wire.Alert, monitor string, status wire.Cluster, roots diagnose.Findings) Event {
	e := Event{V: 1, ID: alert.ID, Cluster: status.Cluster, At: time.Now().UTC(), Codes: alert.Codes}
	if !alert.Unhealthy {
		e.Event = "healthy"
		e.Detail = "no action is needed."
		if len(alert.Codes) > 0 {
			e.Detail += " Resolved: " + strings.Join(alert.Codes, ", ")
		}
		e.Text = "Understudy is healthy again, reports " + machineOf(diagnose.Subject{}, monitor, status) + ": " + e.Detail
		return e
	}

	e.Event = "unhealthy"
	e.Detail = protocol.SanitizeLine(describeFaults(roots), protocol.MaxDetail)
	e.Text = "Understudy is unhealthy on " + machineOf(roots[0].Subject, monitor, status) + ": " + e.Detail +
		" [" + strings.Join(alert.Codes, ", ") + "]"
	return e
}

// describeFaults joins the first few roots. It omits their details, which could crowd out a next step.
func describeFaults(roots diagnose.Findings) string {
	var parts []string
	for _, f := range roots[:min(len(roots), maxNamedFaults)] {
		f.Detail = ""
		parts = append(parts, f.String())
	}
	if omitted := len(roots) - maxNamedFaults; omitted > 0 {
		parts = append(parts, fmt.Sprintf("For %d more, run understudy status", omitted))
	}
	return strings.Join(parts, " | ")
}

// machineOf returns the name and host of the process that s refers to. That is the primary for a map, and the named
// monitor if s has no process.
func machineOf(s diagnose.Subject, monitor string, status wire.Cluster) string {
	for _, m := range status.Maps {
		if s.Kind == diagnose.KindMap && m.Name == s.Name {
			s = diagnose.Subject{Kind: diagnose.KindNode, Name: m.Primary}
		}
	}
	for _, n := range status.Nodes {
		if s.Kind == diagnose.KindNode && n.Name == s.Name {
			return withHost(n.Name, n.Address)
		}
	}

	if s.Kind == diagnose.KindMonitor {
		monitor = s.Name
	}
	for _, m := range status.Monitors {
		if m.Name == monitor {
			return withHost(m.Name, m.Address)
		}
	}
	return monitor
}

func withHost(name, address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil || host == "" || host == name {
		return name
	}
	return name + " (" + host + ")"
}
