package wire

import (
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// Request and answer headers of the client API.
const (
	HeaderNode        = "Understudy-Node"        // name of the node that answered
	HeaderRevision    = "Understudy-Revision"    // of the answer; in a request, the lowest acceptable one
	HeaderReplicas    = "Understudy-Copies"      // number of replicas that hold the write durably
	HeaderConsistency = "Understudy-Consistency" // linearizable, session or stale
	HeaderEpoch       = "Understudy-Epoch"       // of a check such as /primary: the epoch of the copy
	HeaderKey         = "Idempotency-Key"        // of a write: the client's id for it
	HeaderDeadline    = "Understudy-Deadline"    // of an order: when it expires, on its receiver's clock
	HeaderRepeated    = "Understudy-Repeated"    // "true" if the write was applied by an earlier request
)

// Levels of HeaderConsistency.
const (
	Linearizable = "linearizable"
	Session      = "session"
	Stale        = "stale"
)

// Page is a part of a list of keys. It is the answer of GET /v1/kv.
type Page struct {
	Items []Item `json:"items"`
	Next  string `json:"next,omitempty"` // pass it as after= to get the next page; empty on the last page
}

// Item is one key of a page. Exactly one of Value and Base64 is set.
type Item struct {
	Key    string  `json:"key"` // a kv.KeyText
	Value  *string `json:"value,omitempty"`
	Base64 *string `json:"base64,omitempty"`
	ETag   string  `json:"etag"`
}

// PathWatch is the path to follow committed changes, as server-sent events, at any monitor or
// node. The parameter prefix selects the keys.
//
// A watch starts with the current state in EventSnapshot events. With the parameter since, or
// the header Last-Event-ID, which takes precedence, it starts after that revision instead. Then
// an EventBatch follows for every transaction that changed the keys, exactly once and in order,
// with the revision as its id. A block with an id and no data means that the keys have not
// changed up to that revision; it comes about once a second while there are other writes.
// Without any writes, a comment comes every 10 s.
//
// A future revision is refused with bad_request, and one that is no longer kept with compacted:
// then start again with the state. A client that reads nothing for 10 s is disconnected, and
// may continue after its last id.
const PathWatch = "/v1/watch"

// Names of the events of PathWatch.
const (
	EventSnapshot = "snapshot" // WatchSnapshot
	EventBatch    = "batch"    // WatchBatch
	EventError    = "error"    // web.ErrorBody; the stream ends with it
)

// WatchSnapshot is a page of the state at the start of a watch. Pages are in the order of the
// keys; the last one has the id.
type WatchSnapshot struct {
	First bool   `json:"first,omitempty"` // the client must discard all earlier pages
	Last  bool   `json:"last,omitempty"`
	Items []Item `json:"items"`
}

// WatchBatch has the changes of one transaction to the watched keys.
type WatchBatch struct {
	Revision kv.Revision `json:"revision"` // also the event's id
	Changes  []KeyChange `json:"changes"`  // in order
}

// KeyChange sets a key to a value, or deletes it. Exactly one of Value, Base64
// and Deleted is set.
type KeyChange struct {
	Key     string  `json:"key"` // a kv.KeyText
	Value   *string `json:"value,omitempty"`
	Base64  *string `json:"base64,omitempty"` // of a value that is not UTF-8
	Deleted bool    `json:"deleted,omitempty"`
}

// PathEvents is the path of a monitor's events, as server-sent events.
const PathEvents = "/v1/events"

// QueryKeepAlive is the parameter of PathEvents that sets the longest time without data on the stream.
const QueryKeepAlive = "keepalive"

// MaxEvent bounds an event, in bytes.
const MaxEvent = 1 << 20

// Names of the events of PathEvents. Their id is that of the newest history event that the
// subscriber has received.
const (
	EventPrimary = "primary" // PrimaryEvent
	EventHistory = "history" // registry.HistoryEvent, with the display fields of eventlog.Entry
)

// PrimaryEvent describes the primary of a map. It is sent at the start of a stream and after
// each change.
type PrimaryEvent struct {
	Cluster string           `json:"cluster"` // empty before the cluster exists
	Map     protocol.MapID   `json:"map"`
	MapName string           `json:"map_name"`
	Name    string           `json:"name"` // of the primary's node; empty if there is no primary
	Address string           `json:"address"`
	Epoch   protocol.Epoch   `json:"epoch"`
	Version protocol.Version `json:"version"`           // of the map's configuration
	Serving bool             `json:"serving"`           // as far as the monitor knows
	Dropped bool             `json:"dropped,omitempty"` // the map does not exist any more
}
