// Package kv is the data model of Understudy: the requests that a client can make to a
// map, and their answers. It is the same for every protocol. HTTP, the Go library and
// the connections between processes translate to and from these types, and the journal
// records them.
//
// A map holds keys in the order of their bytes. Each transaction that changes something
// gives the map its next [Revision].
package kv

import (
	"context"
	"fmt"
	"strconv"

	"understudy.example/pkg/protocol"
)

// Revision numbers the states of a map. It never goes back, and never identifies two
// different states. An empty map is at [Empty].
type Revision uint64

// Empty is the revision of a map before its first write.
const Empty Revision = 1

// String returns the revision in decimal.
func (r Revision) String() string { return strconv.FormatUint(uint64(r), 10) }

// MarshalText implements [encoding.TextMarshaler]. JSON has revisions as strings,
// because many programs read JSON numbers as floats and would round them.
func (r Revision) MarshalText() ([]byte, error) { return strconv.AppendUint(nil, uint64(r), 10), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (r *Revision) UnmarshalText(b []byte) (err error) {
	*r, err = ParseRevision(string(b))
	return err
}

// ParseRevision parses a decimal revision.
func ParseRevision(text string) (Revision, error) {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil || text[0] == '+' || len(text) > 1 && text[0] == '0' {
		return 0, fmt.Errorf("revision %.40q is not a number such as 1042", text)
	}
	return Revision(n), nil
}

// Entry is a key with its value. If the key was deleted, only Key and Mod are set.
// Entries are shared and immutable.
type Entry struct {
	Key, Value string // any bytes
	Create     Revision
	Mod        Revision // the revision of the last write
	Version    uint64   // number of writes since Create, from 1
	Lease      LeaseID  // the key is deleted when this lease ends
}

// Deleted reports whether the entry stands for a deletion.
func (e *Entry) Deleted() bool { return e.Version == 0 }

// Size returns an upper bound for the encoded size, in bytes.
func (e *Entry) Size() int { return EntryCost + len(e.Key) + len(e.Value) }

// Header is the common part of all answers.
type Header struct {
	Node     string   // the node that answered
	Revision Revision // the state that was read, or that the transaction produced
	// Seq is a committed position in the journal. A client that starts a new session
	// uses it as [ID].Birth.
	Seq protocol.Seq
}

// Level is the consistency of a read.
type Level uint8

// The levels of reads.
const (
	Linearizable Level = iota // shows every write that was acknowledged before the read began
	Session                   // shows at least the revision that the request names
	Stale                     // shows the replica's present state, however old
	Recent                    // shows a state that is at most about a second old
)

// Service executes requests on a map. Every process offers it to its clients. All
// methods may be called concurrently. Errors are of type [problem.Error]. The context
// limits only the call itself: an answer that has begun and a watch continue after it.
//
// A Service that is a single replica returns not_primary, no_primary or fenced for
// requests that it cannot answer. The reroute client then waits for a replica that
// can.
type Service interface {
	Range(ctx context.Context, r *RangeRequest) (*RangeResult, error)
	Txn(ctx context.Context, t *Txn) (*TxnResult, error)
	Watch(ctx context.Context, w *WatchRequest) (Watcher, error)
	Lease(ctx context.Context, r *LeaseRequest) (*LeaseResult, error)
}

// RangeRequest reads one key, or the keys from Key up to, but not including, End.
type RangeRequest struct {
	Map      protocol.MapID
	Key, End string // End: empty for Key alone, [NoEnd] for all keys from Key on
	Limit    int    // most entries to return; 0: no limit
	Level    Level
	Source   Source
	// Least is the revision that a session read requires. The read waits until the
	// replica has it.
	Least Revision
	// At is the revision to read; 0: the present state. The error is compacted where the map no
	// longer keeps it, and future_revision where it has not reached it.
	At Revision
	// Node answered the page before this one of a long answer; empty: this is the first. That replica
	// keeps the state for some time, so it needs no history for it. Any other one can answer, too.
	// Only first pages count as requests of clients: see [Uncounted].
	//
	// A stale read without At is a first page in any case. If it has a Node, it asks for that node's copy
	// as it is, also if the node is a spare.
	Node string
}

// Uncounted as [RangeRequest.Node] marks a read that a process makes for itself. No node has this name,
// so any replica answers. A field of its own would be a new format for version 0.1.0.
const Uncounted = "*"

// NoEnd as the end of a range means that the range has no end.
const NoEnd = "\x00"

// PrefixEnd returns the end of the range of all keys that begin with prefix.
func PrefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] < 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return NoEnd
}

// Covers reports whether key is in the range from begin up to end.
func Covers(begin, end, key string) bool {
	switch end {
	case "":
		return key == begin
	case NoEnd:
		return key >= begin
	}
	return key >= begin && key < end
}
