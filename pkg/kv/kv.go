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

// ByMap is a [Service] for all maps: it passes each request to the service of its map, or
// answers with the error.
type ByMap func(protocol.MapID) (Service, error)

// Range implements [Service].
func (m ByMap) Range(ctx context.Context, r *RangeRequest) (*RangeResult, error) {
	s, err := m(r.Map)
	if err != nil {
		return nil, err
	}
	return s.Range(ctx, r)
}

// Txn implements [Service].
func (m ByMap) Txn(ctx context.Context, t *Txn) (*TxnResult, error) {
	s, err := m(t.Map)
	if err != nil {
		return nil, err
	}
	return s.Txn(ctx, t)
}

// Lease implements [Service].
func (m ByMap) Lease(ctx context.Context, r *LeaseRequest) (*LeaseResult, error) {
	s, err := m(r.Map)
	if err != nil {
		return nil, err
	}
	return s.Lease(ctx, r)
}

// Watch implements [Service].
func (m ByMap) Watch(ctx context.Context, w *WatchRequest) (Watcher, error) {
	s, err := m(w.Map)
	if err != nil {
		return nil, err
	}
	return s.Watch(ctx, w)
}

// Refusing is the [Service] of a process without a replica. It returns Why for every
// request.
type Refusing struct{ Why error }

// Range implements [Service].
func (r Refusing) Range(context.Context, *RangeRequest) (*RangeResult, error) { return nil, r.Why }

// Txn implements [Service].
func (r Refusing) Txn(context.Context, *Txn) (*TxnResult, error) { return nil, r.Why }

// Watch implements [Service].
func (r Refusing) Watch(context.Context, *WatchRequest) (Watcher, error) { return nil, r.Why }

// Lease implements [Service].
func (r Refusing) Lease(context.Context, *LeaseRequest) (*LeaseResult, error) { return nil, r.Why }
