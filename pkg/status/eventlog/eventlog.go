// Package eventlog turns cluster history events into text for the CLI, the web UI and hooks.
//
// The registry stores only facts, so the wording here may change between releases.
//
// The package may import pkg/transport and the layers below it.
package eventlog

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// Entry is a stored event together with its display text.
type Entry struct {
	registry.HistoryEvent
	Label   string `json:"label"`   // the display name of the event's kind
	Message string `json:"message"` // one line of at most [protocol.MaxDetail] bytes
}

// Describe formats e for display. It accepts events of any kind, including unknown ones.
func Describe(e registry.HistoryEvent) Entry {
	message := summarize(e)
	if remarks := describeCircumstances(e); remarks != "" {
		message += " (" + remarks + ")"
	}
	return Entry{HistoryEvent: e, Label: label(e), Message: protocol.SanitizeLine(message, protocol.MaxDetail)}
}

func label(e registry.HistoryEvent) string {
	if e.Kind == registry.KindFailover && e.FormerPrimary == e.Node {
		return "recovery"
	}
	return strings.ReplaceAll(string(e.Kind), "-", " ")
}

// summarize describes the event itself.
func summarize(e registry.HistoryEvent) string {
	values := strings.Join(e.Values, ", ")
	former := strings.Join(e.FormerValues, ", ")
	mapName := cmp.Or(e.MapName, protocol.DefaultMapName)

	switch e.Kind {
	case registry.KindBootstrapped:
		return e.Node + " is the first primary"
	case registry.KindPromoted, registry.KindFailover, registry.KindSwitchover, registry.KindForcedFailover:
		return describePrimaryChange(e)

	case registry.KindMapCreated:
		return "map " + mapName + " was created"
	case registry.KindMapDeleted:
		return "map " + mapName + " was deleted"
	case registry.KindLimitChanged:
		return "limit: " + cmp.Or(values, "none")
	case registry.KindInSync:
		return "in-sync set: " + describeSetChange(e)
	case registry.KindMembers, registry.KindReplaced:
		return "members: " + values
	case registry.KindNoSpare:
		return e.Node + " has been unresponsive for " + values + ", and no spare can replace it: start it, or add another node"
	case registry.KindRestoreStarted:
		return "restore of map " + mapName + " started"
	case registry.KindMapRestored:
		return "map " + mapName + " was restored"
	case registry.KindKeyRestoreStarted:
		return "restore of selected keys started"
	case registry.KindKeysRestored:
		return "selected keys were restored: " + strings.Join(e.Values, ", of which overwritten: ")

	case registry.KindJoined:
		return e.Node + " joined at " + values
	case registry.KindRestarted:
		return e.Node + " restarted"
	case registry.KindNewDirectory:
		return e.Node + " rejoined with a new data directory"
	case registry.KindMoved:
		return "the data directory of " + e.Node + " was moved from " + former + " to " + values
	case registry.KindAsyncStandbyAdded:
		return e.Node + " is now an asynchronous standby"
	case registry.KindLeaving:
		return e.Node + " is stopping and leaving the in-sync set"
	case registry.KindMaintenanceStarted:
		return e.Node + " entered maintenance"
	case registry.KindMaintenanceEnded:
		return e.Node + " left maintenance"
	case registry.KindRemoved:
		return e.Node + " was removed from the cluster"
	case registry.KindRemovalComplete:
		return "the removal of " + e.Node + " is complete"

	case registry.KindMonitorAdded:
		if wire.IsWitnessAddress(values) {
			return "the tiebreaker bucket was added at " + values
		}
		return "monitor " + e.Subject + " was added at " + values
	case registry.KindMonitorMoved:
		return "monitor " + e.Subject + " is at " + values
	case registry.KindMonitorRemoved:
		return "monitor " + e.Subject + " was removed"
	case registry.KindLeaderTransferred:
		return "no failover: leadership moved to " + e.Subject + ", which still receives heartbeats from " + e.Node

	case registry.KindProxyDown:
		return "the proxy " + e.Subject + " on " + e.Node + " is " + values
	case registry.KindProxyRecovered:
		return "the proxy " + e.Subject + " on " + e.Node + " is serving again"

	case registry.KindUserAdded:
		return "user " + e.Subject + " now has " + describeGrant(e.Values)
	case registry.KindAccessGranted:
		text := "user " + e.Subject + " was granted " + describeGrant(e.Values)
		if len(e.FormerValues) > 0 {
			text += " (previously " + e.FormerValues[0] + ")"
		}
		return text
	case registry.KindAccessRevoked:
		return "the grant of " + describeGrant(e.FormerValues) + " was revoked from user " + e.Subject
	case registry.KindAccessRestored:
		return "the grants of " + values + " were transferred to the restored map"
	case registry.KindUserRemoved:
		return "user " + e.Subject + " was removed"
	case registry.KindPasswordAdded:
		return "a second password was added for user " + e.Subject
	case registry.KindPasswordRevoked:
		return "the older password of user " + e.Subject + " was revoked"

	case registry.KindInitialized:
		return "cluster " + e.Subject + " initialized"
	case registry.KindBootstrapDeferred:
		return registry.BootstrapHold{Node: e.Node, Cluster: e.Subject}.Reason().Error()
	case registry.KindStaleRegistry:
		return fmt.Sprintf("%s is ahead of the registry: it has epoch %d, version %d, and generation %d",
			e.Node, e.Epoch, e.Version, e.Generation.Count)
	case registry.KindMapMissing:
		return e.Node + " has map " + e.Subject + ", which is missing from the registry: run understudy cluster recover"
	case registry.KindRebuilt:
		return describeRebuild(e)
	case registry.KindFailoverGap:
		return "no failover was possible for up to " + values + " min, because the monitors were down or had no quorum"
	case registry.KindSettingsChanged:
		return "settings changed from " + former + " to " + values
	case registry.KindLevelRaised:
		return "feature level " + values + " is active: all monitors and nodes support it"
	case registry.KindUsersRecovered:
		return "a newer list of " + values + " users was recovered from the nodes"
	case registry.KindClusterRestored:
		return "the settings and " + values + " users were restored"

	default:
		return join(" ", label(e), e.Node, e.Subject, values)
	}
}

// describePrimaryChange describes a promotion, or the event that follows it with the timeline.
func describePrimaryChange(e registry.HistoryEvent) string {
	sameNode := e.FormerPrimary == e.Node
	switch {
	case e.Kind == registry.KindPromoted && sameNode:
		return e.Node + " was promoted again in a new epoch"
	case e.Kind == registry.KindPromoted:
		return e.Node + " took over from " + e.FormerPrimary
	case e.Kind == registry.KindFailover && sameNode:
		return e.Node + " resumed as primary"
	case e.Kind != registry.KindForcedFailover || e.TimelineMS != nil:
		return label(e) + " from " + e.FormerPrimary + " to " + e.Node + " complete"
	case len(e.Values) == 0:
		return e.Node + " was promoted while out of sync; the leader never saw the old primary"
	}
	return e.Node + " was promoted while out of sync; the old primary was last seen at " + e.Values[0]
}

func describeSetChange(e registry.HistoryEvent) string {
	var changes []string
	for _, name := range e.Values {
		if !slices.Contains(e.FormerValues, name) {
			changes = append(changes, "added "+name)
		}
	}
	for _, name := range e.FormerValues {
		if !slices.Contains(e.Values, name) {
			changes = append(changes, "removed "+name)
		}
	}
	return cmp.Or(strings.Join(changes, ", "), "unchanged")
}

func describeGrant(values []string) string {
	switch len(values) {
	case 0:
		return "no permission"
	case 1:
		return values[0] + " permission for all maps"
	}
	return values[0] + " permission for map " + values[1]
}

func describeRebuild(e registry.HistoryEvent) string {
	text := "the registry was rebuilt from the nodes, with " + e.Node + " as primary; "
	if e.Lossless {
		return text + "no acknowledged writes were lost"
	}
	return text + join(": ", "possible data loss", strings.Join(e.Values, "; "))
}

// primaryFaults describes the former primary for each failover rule that replaces it.
var primaryFaults = map[string]string{
	"primary-down":         "was down",
	"primary-restarted":    "restarted",
	"primary-replaced":     "lost its data directory",
	"primary-corrupt":      "had a corrupt journal",
	"primary-unreachable":  "accepted no connections",
	"primary-disk-stalled": "had a stalled disk",
	"primary-busy":         "was overloaded",
	"primary-disk-failed":  "had a failed disk",
	"primary-disk-full":    "had a full disk",
	"primary-stopping":     "was shutting down",
	"primary-maintenance":  "entered maintenance",
	"primary-leaving":      "was leaving the map",
}

// otherCauses describes the causes that do not concern the former primary.
var otherCauses = map[string]string{
	"primary-rebalance": "rebalancing",
	"operator":          "manual",

	string(protocol.CauseNotMember):    "it is no longer a member",
	string(protocol.CauseMaintenance):  "it is in maintenance",
	string(protocol.CauseLeaving):      "it is leaving",
	string(protocol.CauseDeclaredDown): "the monitor declared it down",
	string(protocol.CauseRolledBack):   "its data directory was rolled back",
	string(protocol.CauseDisconnected): "it disconnected and did not reconnect",
	string(protocol.CauseOverdue):      "its acknowledgment timed out",
	string(protocol.CauseFault):        "it reported a fault",
	string(protocol.CauseCaughtUp):     "it has caught up",
	string(protocol.CauseAbandoned):    "an earlier request was abandoned",
}

// describeCircumstances explains why the event happened and who requested it, or returns "".
func describeCircumstances(e registry.HistoryEvent) string {
	cause := cmp.Or(otherCauses[e.Cause], e.Cause)
	if fault, ok := primaryFaults[e.Cause]; ok {
		cause = e.FormerPrimary + " " + fault
	}

	operator := ""
	if e.By != "" {
		operator = "by " + e.By
	}
	return join(", ", join(": ", cause, e.Reason), operator, e.Note)
}

// join is like [strings.Join], but skips empty parts.
func join(separator string, parts ...string) string {
	return strings.Join(slices.DeleteFunc(parts, func(part string) bool { return part == "" }), separator)
}
