package hook

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/transport/wire"
)

// maxNamedFaults limits the root causes in an alert's text, which must fit on a phone.
const maxNamedFaults = 3

// runbookHint ends an unhealthy alert, and tells its reader where to look up the codes.
const runbookHint = "Each code is explained in /usr/share/understudy/docs/troubleshooting.md"

// Event is the JSON payload that a command receives on stdin and a webhook receives as its body.
type Event struct {
	V       int            `json:"v"`
	ID      uint64         `json:"id"` // unchanged on redelivery
	Event   string         `json:"event"`
	Cluster string         `json:"cluster"`
	Map     string         `json:"map"`            // one of Maps, which is the default map if that has moved
	Maps    []string       `json:"maps,omitempty"` // all that have moved; Map, Maps, Epoch and Node are zero in an alert
	Epoch   protocol.Epoch `json:"epoch"`
	Node    string         `json:"node"`
	Detail  string         `json:"detail"`
	At      time.Time      `json:"at"`
	// Text is one line for a person: what has happened, and the next step. Chat webhooks display this field.
	Text string `json:"text"`
	// Codes lists the findings that an alert covers, as in [wire.Alert].
	Codes []string `json:"codes,omitempty"`
	// DurationMS is the duration of a primary change. It is omitted for other events.
	DurationMS int64 `json:"duration_ms,omitempty"`
}

func isPrimaryChange(kind registry.EventKind) bool {
	return kind == registry.KindFailover || kind == registry.KindSwitchover || kind == registry.KindForcedFailover
}

// movesWith returns one event of history for each map that has moved together with that of e, beginning with e. It omits
// the epochs up to those in announced.
//
// A map's change is complete only after its first response, or a second later. The promotions are recorded together,
// though, so these identify the other maps. A forced failover has no separate event for its promotion.
func movesWith(e registry.HistoryEvent, history []registry.HistoryEvent, announced announcedEpochs) []registry.HistoryEvent {
	moves := []registry.HistoryEvent{e}
	listed := map[protocol.MapID]bool{e.Map: true}

	for _, other := range history {
		isSameKind := other.Kind == e.Kind || (other.Kind == registry.KindPromoted && e.Kind != registry.KindForcedFailover)
		isSameMove := other.Node == e.Node && other.FormerPrimary == e.FormerPrimary && other.At.Sub(e.At).Abs() < maxMoveSpread
		if isSameKind && isSameMove && !listed[other.Map] && !announced.has(other) {
			listed[other.Map] = true
			moves = append(moves, other)
		}
	}
	return moves
}

// announcedEpochs holds, for each map, the latest epoch whose primary change an event has covered.
type announcedEpochs map[protocol.MapID]protocol.Epoch

func (a announcedEpochs) has(e registry.HistoryEvent) bool { return e.Epoch <= a[e.Map] }

// newEvent converts the result of [movesWith].
func newEvent(cluster string, moves []registry.HistoryEvent) Event {
	e := moves[0]
	named := e // Its map is the one that scripts for a single map see.
	var names []string
	for _, move := range moves {
		names = append(names, cmp.Or(move.MapName, protocol.DefaultMapName))
		if move.MapName == "" {
			named = move
		}
	}
	protocol.SortMaps(names, func(name string) string { return name })

	next := "Another message follows only if the cluster is still unhealthy in a minute."
	if e.Kind == registry.KindForcedFailover {
		next = "Check the application's data, because writes may be lost."
	}

	detail := eventlog.Describe(e).Message
	return Event{
		V:          1,
		ID:         e.ID,
		Event:      string(e.Kind),
		Cluster:    cluster,
		Map:        cmp.Or(named.MapName, protocol.DefaultMapName),
		Maps:       names,
		Epoch:      named.Epoch,
		Node:       e.Node,
		Detail:     detail,
		At:         e.At,
		Text:       "Understudy: " + detail + ", for " + diagnose.MapNames(names) + ". " + next,
		DurationMS: registry.DurationMS(e.TimelineMS),
	}
}

// newAlertEvent describes an alert. An unhealthy one needs at least one root cause.
func newAlertEvent(alert wire.Alert, cluster string, roots diagnose.Findings) Event {
	e := Event{V: 1, ID: alert.ID, Cluster: cluster, At: time.Now().UTC(), Codes: alert.Codes}
	if !alert.Unhealthy {
		e.Event = "healthy"
		e.Detail = "no action is needed."
		if len(alert.Codes) > 0 {
			e.Detail += " Resolved: " + strings.Join(alert.Codes, ", ")
		}
		e.Text = "Understudy is healthy again: " + e.Detail
		return e
	}

	e.Event = "unhealthy"
	e.Detail = protocol.SanitizeLine(describeFaults(roots), protocol.MaxDetail)
	e.Text = "Understudy is unhealthy: " + e.Detail + " [" + strings.Join(alert.Codes, ", ") + "] " + runbookHint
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
