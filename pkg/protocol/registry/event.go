package registry

import (
	"math"
	"time"

	"understudy.example/pkg/protocol"
)

// MaxHistory is the maximum number of events that the registry retains.
const MaxHistory = 1000

// EventKind identifies what a [HistoryEvent] records. Readers must tolerate unknown kinds.
type EventKind string

// Changes of a map's primary. Node is the new primary.
const (
	KindBootstrapped   EventKind = "map-bootstrapped"
	KindPromoted       EventKind = "promoted"        // committed; a failover or switchover event follows with the timeline
	KindFailover       EventKind = "failover"        // without the old primary's cooperation
	KindSwitchover     EventKind = "switchover"      // with the old primary's cooperation
	KindForcedFailover EventKind = "forced-failover" // Values: the last contact with the old primary, if any
)

// Other events of a map.
const (
	KindMapCreated     EventKind = "map-created"
	KindMapDeleted     EventKind = "map-deleted"
	KindLimitChanged   EventKind = "limit-changed"   // Values: the limit, if there is one
	KindInSync         EventKind = "in-sync"         // Values: the in-sync set
	KindMembers        EventKind = "members"         // Values: the members
	KindReplaced       EventKind = "member-replaced" // Values: the members
	KindNoSpare        EventKind = "no-spare"        // Values: the replace-after setting
	KindRestoreStarted EventKind = "restore-started"
	KindMapRestored    EventKind = "map-restored"
	KindAccessRestored EventKind = "access-restored" // Values: the users whose grants were transferred to the map

	KindKeyRestoreStarted EventKind = "key-restore-started"
	KindKeysRestored      EventKind = "keys-restored" // Values: how many were written, and how many of those overwritten
)

// Events of a node.
const (
	KindJoined             EventKind = "joined" // Values: its address
	KindRestarted          EventKind = "restarted"
	KindNewDirectory       EventKind = "replaced" // Values: its data directory's UUID
	KindMoved              EventKind = "moved"    // Values: its address
	KindAsyncStandbyAdded  EventKind = "async-standby-added"
	KindLeaving            EventKind = "leaving"
	KindMaintenanceStarted EventKind = "maintenance-started"
	KindMaintenanceEnded   EventKind = "maintenance-ended"
	KindRemoved            EventKind = "removed"
	KindRemovalComplete    EventKind = "removal-complete"
)

// Events of the monitor or witness in Subject.
const (
	KindMonitorAdded      EventKind = "monitor-added" // Values: its address
	KindMonitorMoved      EventKind = "monitor-moved" // Values: its address
	KindMonitorRemoved    EventKind = "monitor-removed"
	KindLeaderTransferred EventKind = "leader-transferred" // Node: the primary that only the new leader can reach
)

// Events of the proxy in Subject. Node is the node that checks it, or else the address of its host.
const (
	KindProxyDown      EventKind = "proxy-down" // Values: its state
	KindProxyRecovered EventKind = "proxy-recovered"
)

// Events of the user in Subject.
const (
	KindUserAdded       EventKind = "user-added"     // Values: the permission, then its map if it has one
	KindAccessGranted   EventKind = "access-granted" // Values: the same
	KindAccessRevoked   EventKind = "access-revoked" // FormerValues: the same
	KindUserRemoved     EventKind = "user-removed"
	KindPasswordAdded   EventKind = "password-added"
	KindPasswordRevoked EventKind = "password-revoked"
)

// Events of the cluster.
const (
	KindInitialized       EventKind = "cluster-initialized"  // Subject: the cluster ID
	KindBootstrapDeferred EventKind = "bootstrap-deferred"   // Subject: the cluster whose data is on Node
	KindStaleRegistry     EventKind = "stale-registry"       // Epoch, Version and Generation: as reported by Node
	KindMapMissing        EventKind = "map-missing"          // Subject: a map that Node has and the registry lacks
	KindRebuilt           EventKind = "registry-rebuilt"     // Values: what may be lost, unless Lossless
	KindFailoverGap       EventKind = "failover-gap"         // Values: for at most how many minutes the monitors had no leader
	KindSettingsChanged   EventKind = "settings-changed"     // Values: NAME=VALUE for each changed setting
	KindLevelRaised       EventKind = "feature-level-raised" // Values: the level
	KindUsersRecovered    EventKind = "users-recovered"      // Values: the number of users
	KindClusterRestored   EventKind = "cluster-restored"     // Values: the number of users
)

// HistoryEvent is an event in the cluster history. It holds only facts, which package eventlog turns into text.
type HistoryEvent struct {
	ID      uint64           `json:"id"`
	At      time.Time        `json:"at"` // proposing monitor's clock; not used by any rule
	Kind    EventKind        `json:"kind"`
	Map     protocol.MapID   `json:"map"`
	MapName string           `json:"map_name,omitempty"` // empty for the default map
	Epoch   protocol.Epoch   `json:"epoch,omitempty"`
	Version protocol.Version `json:"version,omitempty"`
	Node    string           `json:"node,omitempty"`

	FormerPrimary string `json:"former_primary,omitempty"`
	Cause         string `json:"cause,omitempty"`  // the name of a failover rule, or a [protocol.InSyncCause]
	By            string `json:"by,omitempty"`     // the operator
	Reason        string `json:"reason,omitempty"` // the operator's words
	Note          string `json:"note,omitempty"`   // the proposer's evidence, for display only

	// Each kind defines Subject and Values. If the event changes Values, FormerValues holds the previous ones.
	Subject      string   `json:"subject,omitempty"`
	Values       []string `json:"values,omitempty"`
	FormerValues []string `json:"former_values,omitempty"`

	Generation     protocol.Generation `json:"generation,omitzero"`
	Lossless       bool                `json:"lossless,omitempty"`         // rebuilds only; false means possible loss
	MinLostRecords uint64              `json:"min_lost_records,omitempty"` // forced failovers only

	// TimelineMS holds, for a failover, the milliseconds from the last contact with the old primary to each named step.
	TimelineMS map[string]float64 `json:"timeline_ms,omitempty"`
	// BufferedRequests is the number of requests that the leader buffered while waiting for the new primary.
	BufferedRequests int `json:"buffered_requests,omitempty"`
}

// Limits on an event's text, in bytes. The evidence and the loss of a registry rebuild must fit.
const (
	maxNameBytes = 200
	maxListBytes = protocol.MaxDetail / 4
	maxNoteBytes = protocol.MaxDetail / 2
)

// Bounded returns e as the registry stores it, with each text reduced to one line of limited length.
func (e HistoryEvent) Bounded() HistoryEvent {
	for _, name := range []*string{&e.FormerPrimary, &e.Cause, &e.By, &e.Subject, &e.Generation.ID} {
		*name = protocol.SanitizeLine(*name, maxNameBytes)
	}
	e.Reason = protocol.SanitizeLine(e.Reason, protocol.MaxReason)
	e.Note = protocol.SanitizeLine(e.Note, maxNoteBytes)
	e.Values = boundList(e.Values)
	e.FormerValues = boundList(e.FormerValues)
	return e
}

// boundList returns as much of values as fits in maxListBytes.
func boundList(values []string) (bounded []string) {
	remaining := maxListBytes
	for _, value := range values {
		if remaining < len("…") {
			break
		}
		value = protocol.SanitizeLine(value, remaining)
		bounded = append(bounded, value)
		remaining -= len(value) + 1 // Empty values must count too.
	}
	return bounded
}

// MayHaveLostWrites reports whether e is a forced failover, or a registry rebuild that is not known to be lossless.
func (e HistoryEvent) MayHaveLostWrites() bool {
	return e.Kind == KindForcedFailover || (e.Kind == KindRebuilt && !e.Lossless)
}

// DurationMS returns the time until the new primary started serving, in whole milliseconds, given a
// [HistoryEvent.TimelineMS]. It returns 0 for events other than a primary change. All outputs use this function so that
// they agree.
func DurationMS(timeline map[string]float64) int64 { return int64(math.Round(timeline["serving"])) }

// withEvent assigns the event's ID and timestamp and appends it to the history, evicting the oldest event if the
// history is full.
func (r Registry) withEvent(event HistoryEvent, at time.Time) Registry {
	r.LastEventID++
	event.ID = r.LastEventID
	event.At = at
	if event.Map != protocol.DefaultMap && event.MapName == "" {
		event.MapName = r.MapName(event.Map)
	}

	if len(r.History) >= MaxHistory {
		r.History = r.History[len(r.History)-MaxHistory+1:]
	}
	r.History = append(r.History, event.Bounded()) // ApplyAll clipped the slice, so the first append copies it.
	return r
}

// nodeNames returns the display name of each data directory.
func (r Registry) nodeNames(directories []protocol.UUID) (names []string) {
	for _, u := range directories {
		names = append(names, r.NodeName(u))
	}
	return names
}

// History is a monitor's response to GET /v1/history.
type History struct {
	Cluster string         `json:"cluster"`
	Events  []HistoryEvent `json:"events"`
}

// LatestEventID returns the ID of the last event in history, or 0 if it is empty.
func LatestEventID(history []HistoryEvent) uint64 {
	if len(history) == 0 {
		return 0
	}
	return history[len(history)-1].ID
}
