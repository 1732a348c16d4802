package wire

import "understudy.example/pkg/protocol"

// PathEvents is the path of a monitor's events, as server-sent events.
const PathEvents = "/v1/events"

// QueryKeepAlive is the parameter for the longest time without data on the stream.
const QueryKeepAlive = "keepalive"

// MaxEvent bounds an event, in bytes.
const MaxEvent = 1 << 20

// Names of the events of PathEvents. Their id is that of the newest history event that the
// subscriber has received.
const (
	EventPrimary = "primary" // PrimaryEvent
	EventHistory = "history" // registry.HistoryEvent
)

// PrimaryEvent describes the primary of a map. It is sent at the start of a stream and after
// each change.
type PrimaryEvent struct {
	Cluster string           `json:"cluster"` // empty before the cluster exists
	Map     protocol.MapID   `json:"map"`
	MapName string           `json:"map_name"`
	Name    string           `json:"name"` // empty: there is none
	Address string           `json:"address"`
	Epoch   protocol.Epoch   `json:"epoch"`
	Version protocol.Version `json:"version"`           // of the map's record
	Serving bool             `json:"serving"`           // as far as the monitor knows
	Dropped bool             `json:"dropped,omitempty"` // the map does not exist any more
}
