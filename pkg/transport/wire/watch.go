package wire

import "understudy.example/pkg/kv"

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
	First bool   `json:"first,omitempty"` // discard earlier pages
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
