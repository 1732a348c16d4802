// Package eventlog formats cluster history events for the web UI and the CLI.
//
// Events are stored in the registry and passed to hooks, so their kinds and the layout of their details are a stable
// format. Some facts, such as the former primary and the cause of a failover, exist only in the detail text. This
// package is the only decoder of that format. The event kind selects the layout, and a detail that does not match it is
// displayed verbatim.
package eventlog

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"understudy.example/pkg/protocol/registry"
)

// KindPromoted is the kind of the event that commits a new primary. It is followed by a timeline event.
const KindPromoted = "promoted"

// Entry is a stored event together with its display text.
type Entry struct {
	registry.HistoryEvent
	// Label is the display name of the event's kind.
	Label string `json:"label"`
	// Message replaces Detail for display. It is empty if Detail needs no rewording.
	Message string `json:"message,omitempty"`
}

// Text returns the description to display.
func (e Entry) Text() string { return cmp.Or(e.Message, e.Detail) }

// labels holds the display names that differ from the stored kind.
var labels = map[string]string{
	registry.KindForcedFailover: "forced failover",
	registry.KindRebuilt:        "registry rebuild",
	"born":                      "bootstrap",
	"bootstrap-deferred":        "bootstrap deferred",
	"follower":                  "async standby",
	"leader-partitioned":        "leader transfer",
	"level":                     "feature level",
	"founded":                   "initialized",
	"forgotten":                 "removal complete",
	"map-created":               "map created",
	"map-dropped":               "map deleted",
	"stale-registry":            "stale registry",
}

// causes maps the failover rules that replace a primary to descriptions. NODE is a placeholder for that primary.
var causes = map[string]string{
	"primary-down":         "NODE was down",
	"primary-restarted":    "NODE restarted",
	"primary-replaced":     "NODE lost its data directory",
	"primary-corrupt":      "NODE had a corrupt journal",
	"primary-unreachable":  "NODE accepted no connections",
	"primary-disk-stalled": "NODE had a stalled disk",
	"primary-busy":         "NODE was overloaded",
	"primary-disk-failed":  "NODE had a failed disk",
	"primary-disk-full":    "NODE had a full disk",
	"primary-stopping":     "NODE was shutting down",
	"primary-maintenance":  "NODE entered maintenance",
	"primary-leaving":      "NODE was leaving the map",
	"primary-vip-failed":   "NODE could not use the VIP",
	"primary-rebalance":    "rebalancing",
	"operator":             "manual",
}

// Describe formats e for display. It accepts events of any kind and from any release.
func Describe(e registry.HistoryEvent) Entry {
	entry := Entry{HistoryEvent: e, Label: cmp.Or(labels[e.Kind], e.Kind)}
	if c, ok := decodeChange(e); ok {
		switch {
		case e.Kind == KindPromoted && c.from == e.Node:
			entry.Message = e.Node + " was promoted again in a new epoch"
		case e.Kind == KindPromoted:
			entry.Message = e.Node + " took over from " + c.from
		case e.Kind == registry.KindFailover && c.from == e.Node:
			entry.Label, entry.Message = "recovery", e.Node+" resumed as primary"
		default:
			entry.Message = fmt.Sprintf("%s from %s to %s complete", entry.Label, c.from, e.Node)
		}
		cause := strings.ReplaceAll(cmp.Or(causes[c.cause], c.cause), "NODE", c.from)
		remarks := confirmedPattern.ReplaceAllString(c.remarks, ", confirmed by $1$2")
		remarks = disputedPattern.ReplaceAllString(remarks, "; $1 was in contact with it $2 longer than the monitor")
		entry.Message += " (" + cause + remarks + ")"
		return entry
	}
	switch e.Kind {
	case "restarted":
		entry.Message = e.Node + " restarted"
	case "replaced":
		entry.Message = e.Node + " rejoined with a new data directory"
	case "forgotten":
		entry.Message = "the removal of " + e.Node + " is complete"
	case "follower":
		entry.Message = e.Node + " is now an asynchronous standby"
	case "leader-partitioned":
		entry.Message = "no failover: leadership moved to a monitor that still receives heartbeats from " + e.Node
	case "in-sync":
		entry.Message = "in-sync set: " + e.Detail
	default:
		if text := reword(e); text != e.Detail {
			entry.Message = text
		}
	}
	return entry
}

// A rewording replaces the part of a detail that matches layout with template, as in [regexp.Regexp.Expand].
type rewording struct {
	pattern  *regexp.Regexp
	template string
}

func rewrite(pattern, template string) rewording {
	return rewording{regexp.MustCompile(pattern), template}
}

// rewordings holds the rewordings for each event kind. The registry generates most of these details while it applies a
// command, so they must be identical in every release and can be reworded only for display.
var rewordings = map[string][]rewording{
	"bootstrap-deferred": {
		rewrite(`^(\S+) of cluster (\S+) has data, .*`, registry.BootstrapHold{Node: "${1}", Cluster: "${2}"}.Advice()),
	},
	"founded": {rewrite(` founded$`, " initialized")},
	"leaving": {rewrite(` and leaves the in-sync set$`, " and leaving the in-sync set")},
	"level": {
		rewrite(`^all monitors and nodes know (feature level \d+): .*`, "$1 is active: all monitors and nodes support it"),
	},
	"maintenance": {
		rewrite(` taken out for maintenance$`, " entered maintenance"),
		rewrite(` back from maintenance$`, " left maintenance"),
	},
	"map-created": {rewrite(`^the (map \S+) begins empty`, "$1 was initialized empty")},
	"map-dropped": {rewrite(`^(map \S+) was dropped`, "$1 was deleted")},
	"removed":     {rewrite(`^(\S+) is removed`, "$1 was removed")},
	registry.KindForcedFailover: {
		rewrite(`^(\S+) made primary by (.*?) though it is not in sync `, "$1 was promoted by $2 while out of sync "),
		rewrite(`; the old primary was last heard at `, "; the old primary was last seen at "),
		rewrite(`; the old primary was never heard by the deciding monitor`, "; the leader never saw the old primary"),
	},
	registry.KindMembers: {rewrite(`^born with `, "initial members: ")},
	registry.KindRebuilt: {
		rewrite(`\); heard: `, "); node reports: "),
		rewrite(`; what may be lost: `, "; possible data loss: "),
		rewrite(`; nothing acknowledged is lost$`, "; no acknowledged writes were lost"),
	},
	registry.KindRestore: {rewrite(`^a (restore of map \S+) was begun`, "$1 started")},
	registry.KindUser: {
		rewrite(`^(user \S+) has the right "(\w+)" for (all maps|map \S+) now`, "$1 now has $2 permission for $3"),
		rewrite(`^(user \S+) got a second password`, "a second password was added for $1"),
		rewrite(`^(user \S+) has only the newer password now`, "the older password of $1 was revoked"),
		rewrite(`^the list of (\d+) users was taken .*`, "a newer list of $1 users was recovered from the nodes"),
	},
}

// reword returns the detail of e in current terminology.
func reword(e registry.HistoryEvent) string {
	text := e.Detail
	for _, r := range rewordings[e.Kind] {
		text = r.pattern.ReplaceAllString(text, r.template)
	}
	return text
}

// change is the decoded detail of a promotion or its timeline.
type change struct {
	from    string // the former primary
	cause   string // the name of a failover rule
	remarks string // the reason and the operator, with leading punctuation
}

// Layouts of the details that contain fields.
var (
	promotionPattern = regexp.MustCompile(`^\S+ took over from (\S+) \(([a-z-]+)(.*)\)$`)
	timelinePattern  = regexp.MustCompile(`^\S+ from (\S+) to \S+ complete \(([a-z-]+)(.*)\)$`)
	// A failover's remarks may end with the new primary's last contact with the former one. The wordings with
	// "hear" are those of 0.2.0.
	confirmedPattern = regexp.MustCompile(`; (?:confirmed by (\S+)|(\S+) did not hear \S+ any more either)$`)
	disputedPattern  = regexp.MustCompile(`; (\S+) still heard \S+ (\S+) after this monitor did$`)
	// The greedy prefix skips the operator's reason, which may contain anything.
	forcedPattern = regexp.MustCompile(`^.*: at least (\d+) records are lost`)
)

func decodeChange(e registry.HistoryEvent) (c change, ok bool) {
	var fields []string
	switch {
	case e.TimelineMS != nil:
		fields = timelinePattern.FindStringSubmatch(e.Detail)
	case e.Kind == KindPromoted:
		fields = promotionPattern.FindStringSubmatch(e.Detail)
	}
	if fields == nil {
		return change{}, false
	}
	return change{from: fields[1], cause: fields[2], remarks: fields[3]}, true
}

// FormerPrimary returns the replaced primary of a promotion or timeline event, or "" for any other event.
func FormerPrimary(e registry.HistoryEvent) string {
	c, _ := decodeChange(e)
	return c.from
}

// Loss reports whether e may have lost acknowledged writes, and a lower bound on their number. Only a forced failover
// or a registry rebuild can lose writes, and either counts as lossy unless its detail proves otherwise.
func Loss(e registry.HistoryEvent) (minLost uint64, possible bool) {
	if e.Kind == registry.KindRebuilt {
		return 0, !strings.HasSuffix(e.Detail, "; nothing acknowledged is lost")
	}
	if e.Kind != registry.KindForcedFailover {
		return 0, false
	}
	if fields := forcedPattern.FindStringSubmatch(e.Detail); fields != nil {
		minLost, _ = strconv.ParseUint(fields[1], 10, 64) // The digits were formatted from a uint64.
	}
	return minLost, true
}
