package kv

import (
	"cmp"
	"context"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// RangeRequest reads one key, or the keys from Key up to, but not including, End.
type RangeRequest struct {
	Map         protocol.MapID
	Key, End    string // End is empty for Key alone, and [NoEnd] for all keys from Key on
	Limit       int    // the most entries to return; 0 means no limit
	Consistency Consistency
	Source      Source
	// MinRevision is the revision that a read of level [Session] requires. The read waits until the replica has it.
	MinRevision Revision
	// At is the revision to read, or 0 for the present state. The error is compacted if the map no longer keeps that
	// revision, and future_revision if the map has not reached it.
	At Revision
	// Node is empty for the first page of an answer. For a further page it names the node that answered the previous
	// one. That node keeps the state for some time, so it does not need the history, but any replica can answer.
	// Only first pages count as requests of clients: see [Uncounted].
	//
	// A stale read without At is always a first page. If it has a Node, it asks for that node's copy as it is, even
	// if the node is a spare.
	Node string
}

// Uncounted as [RangeRequest.Node] marks a read that a process makes for itself, which metrics must not count as a
// client's request. No node has this name, so any replica answers. A separate field would change the format of the
// request, which older programs could not read.
const Uncounted = "*"

// Check returns a [problem.Error] if the request is not valid.
func (r *RangeRequest) Check() error {
	if r.Limit < 0 || int64(r.Limit) > maxLimit || r.Consistency > Recent {
		return problem.Errorf(problem.BadRequest, "invalid limit %d or consistency level %d", r.Limit, r.Consistency)
	}
	if r.Source > FromStage {
		return problem.Errorf(problem.BadRequest, "unknown read source %d", r.Source)
	}
	if r.At > 0 && r.At != r.MinRevision && (r.Consistency == Session || r.MinRevision > 0) {
		return problem.Errorf(problem.BadRequest, "read at revision %s cannot specify a different minimum revision", r.At)
	}
	return checkRange(r.Key, r.End)
}

// Consistency is the consistency of a read.
type Consistency uint8

// The levels of reads.
const (
	Linearizable Consistency = iota // shows every write that was acknowledged before the read began
	Session                         // shows at least the revision that the request names
	Stale                           // shows the replica's present state, however old
	Recent                          // shows a state that is at most about a second old
)

// Source selects what a [RangeRequest] reads.
type Source uint8

// The sources.
const (
	FromMap   Source = iota // the map
	ForBackup               // the map, with [Details]
	FromStage               // the present stage of a restore, with [Details]; it needs the right admin
)

// PageBytes bounds the entries of a page, as [Entry.Size] counts them. A page with a single entry can be larger.
const PageBytes = 64 << 10

// RangeResult is the answer to a read: the entries of a range, in the order of their keys. A [Service] returns only
// the first page of a long answer. [RangeResult.Next] requests the others, at the same revision. So a slow reader
// holds only one page, and another replica can continue the answer after a failover.
//
// The caller must close the result. It is not safe for concurrent use.
type RangeResult struct {
	Header
	Count   int      // the number of entries in the range, regardless of the limit
	Entries []*Entry // the entries of this page that Next has not returned yet
	// More means that the range has entries after this page. If it is still true after [RangeResult.Next] has returned
	// no entries, the request's limit has ended the answer.
	More    bool
	Details *Details // for the first page, if the [Source] has details

	Free func() // returns the page's memory to a quota; nil if it counts towards none

	read Read         // requests the next page; nil if there is none to request
	next RangeRequest // the request for the next page
}

// Next returns the entries of the next page, beginning with the first, or none at the end. After an error it can be
// called again.
func (r *RangeResult) Next(ctx context.Context) ([]*Entry, error) {
	if len(r.Entries) == 0 && !r.Last() {
		r.Close()
		page, err := r.read(ctx, &r.next)
		if err != nil {
			return nil, err
		}
		r.Entries, r.More, r.Free, r.next.Node = page.Entries, page.More, page.Free, page.Node
	}
	entries := r.Entries
	r.Entries = nil
	if n := len(entries); n > 0 && r.read != nil {
		r.next.Key = After(entries[n-1].Key)
		r.next.Limit -= n
		if r.next.Limit == 0 {
			r.read = nil // the limit is reached
		}
		r.next.Limit = max(0, r.next.Limit) // a request without a limit keeps 0
	}
	return entries, nil
}

// Last reports whether no entries follow those that [RangeResult.Next] has returned.
func (r *RangeResult) Last() bool { return len(r.Entries) == 0 && (r.read == nil || !r.More) }

// Close releases the memory of the answer. The caller need not have read all of it.
func (r *RangeResult) Close() {
	if r.Free != nil {
		r.Free()
		r.Free = nil
	}
}

// Read is a function that reads a page, such as the method Range of a [Service].
type Read func(ctx context.Context, r *RangeRequest) (*RangeResult, error)

// SetPageReader makes [RangeResult.Next] request further pages with read. request is the request that r answers.
func (r *RangeResult) SetPageReader(request *RangeRequest, read Read) {
	if !r.More {
		return
	}
	r.read, r.next = read, *request
	r.next.At = cmp.Or(request.At, r.Revision)
	// The revision is fixed now, so any replica that has reached it can answer, without asking the primary.
	r.next.Consistency, r.next.MinRevision, r.next.Node = Session, r.next.At, r.Node
}
