// Package kv is the data model of Understudy: the requests that a client can make to a map, and their answers. The
// model is that of etcd, and is the same for HTTP, the Go library and the API of etcd. DESIGN.md in this directory
// describes it.
//
// A map holds keys in the order of their bytes. Keys and values are strings of any bytes. Each transaction that
// changes a key gives the map its next [Revision].
//
// # For applications
//
// An application connects with package understudy, which is enough for single keys and the usual transactions. It
// needs this package to build other transactions, and to read their results:
//   - A [Txn] has conditions ([Cond], [Exists], [Absent]) and operations ([Op]).
//   - A [TxnResult] has the [Outcome], with an [OpResult] for each operation. That may hold an [Entry] for each key.
//   - [PrefixEnd], [After] and [NoEnd] give the bounds of ranges.
//   - [MaxKey], [MaxValue], [MaxTxn] and [MaxRead] are the limits.
//   - [KeyText] and [ParseKeyText] convert keys to and from their form in JSON.
//
// Errors of requests have a code from package [problem]. To read the source, begin with txn.go.
//
// # Not for applications
//
// The rest is exported because Understudy's own programs need it: the servers, the command-line client and the
// library. Applications should not use it:
//   - The binary codec: [Decoder], [Meter], [ErrMalformed], [TxnWrites], and all functions whose names begin with
//     Append.
//   - The interface between the parts of a cluster: [Service], [ByMap] and [Rejecting], with [RangeRequest],
//     [RangeResult], [Read], [Consistency], [Uncounted], [WatchRequest], [Watcher], [Event], [LeaseRequest], [LeaseResult],
//     [MemoryQuota], [ReadWithQuota] and [NoLease].
//   - Request ids, which the library assigns by itself: [ID], [SessionID], [ParseKey], [CheckIDKey] and [Txn.Hash].
//   - Backups and restores: [Restore], [ParseRestore], [Step], [BackupEntry], [Stage], [Source], [Details], [RevisionBump],
//     [MaxRestored] and [EpochAbove].
//   - Helpers for HTTP bodies and error messages: [ParsePatch], [ParseState], [ParseTxn], [CheckUTF8] and [Quote].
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
	if err != nil || text[0] == '+' || (len(text) > 1 && text[0] == '0') {
		return 0, fmt.Errorf("invalid revision %.40q: expected a number such as 1042", text)
	}
	return Revision(n), nil
}

// Entry is a key with its value. An entry that stands for a deletion has only Key and Mod. Entries may be shared, so
// they must not be changed.
type Entry struct {
	Key, Value string   // any bytes
	Create     Revision // the revision at which the key was created
	Mod        Revision // the revision of the last write
	Version    uint64   // the number of writes since the key was created, from 1
	Lease      LeaseID  // the key is deleted when this lease ends; 0 if it has none
}

// Deleted reports whether the entry stands for a deletion.
func (e *Entry) Deleted() bool { return e.Version == 0 }

// Size returns an upper bound for the encoded size, in bytes.
func (e *Entry) Size() int { return EntryCost + len(e.Key) + len(e.Value) }

// Header is the common part of all answers.
type Header struct {
	Node     string   // the node that answered
	Revision Revision // the state that was read, or that the transaction produced
	// Seq is a committed position in the map's journal. The library uses it as [ID.StartSeq] of a new session.
	// Applications do not need it.
	Seq protocol.Seq
}

// Service executes requests on a map. It is the interface between Understudy's own components, and not for
// applications. All methods may be called concurrently. Errors are of type [problem.Error]. The context limits only
// the call itself: a [RangeResult] and a [Watcher] remain usable after it ends.
//
// A Service that is a single replica returns not_primary, no_primary or fenced for requests that it cannot answer. A
// Service that stands for the whole cluster waits for a replica that can, and sends the request again.
type Service interface {
	Range(ctx context.Context, r *RangeRequest) (*RangeResult, error)
	Txn(ctx context.Context, t *Txn) (*TxnResult, error)
	Watch(ctx context.Context, w *WatchRequest) (Watcher, error)
	Lease(ctx context.Context, r *LeaseRequest) (*LeaseResult, error)
}

// ByMap is a [Service] for several maps. The function returns the service of one map, and ByMap passes the request to
// it. If the function fails, its error is the answer.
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

// Rejecting is the [Service] of a process without a replica. It returns Why for every
// request.
type Rejecting struct{ Err error }

// Range implements [Service].
func (r Rejecting) Range(context.Context, *RangeRequest) (*RangeResult, error) { return nil, r.Err }

// Txn implements [Service].
func (r Rejecting) Txn(context.Context, *Txn) (*TxnResult, error) { return nil, r.Err }

// Watch implements [Service].
func (r Rejecting) Watch(context.Context, *WatchRequest) (Watcher, error) { return nil, r.Err }

// Lease implements [Service].
func (r Rejecting) Lease(context.Context, *LeaseRequest) (*LeaseResult, error) { return nil, r.Err }
