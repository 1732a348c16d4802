package kv

import (
	"cmp"
	"context"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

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

// Check returns a [problem.Error] if the request is not valid.
func (r *RangeRequest) Check() error {
	if r.Limit < 0 || r.Limit > maxLimit || r.Level > Recent {
		return problem.Errorf(problem.BadRequest, "a limit of %d with level %d is not possible", r.Limit, r.Level)
	}
	if r.Source > FromStage {
		return problem.Errorf(problem.BadRequest, "source %d of a read is not known", r.Source)
	}
	if r.At > 0 && r.At != r.Least && (r.Level == Session || r.Least > 0) {
		return problem.Errorf(problem.BadRequest, "a read of revision %s cannot have another least revision", r.At)
	}
	return checkRange(r.Key, r.End)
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

// Source is what a [RangeRequest] reads.
type Source uint8

// The sources.
const (
	FromMap   Source = iota
	ForBackup        // the map, with [Details]
	FromStage        // the stage as it is now, with [Details]. Only for users with the right admin
)

// PageBytes is about how many bytes the entries of a page have, with [EntryCost] for each. One entry
// alone can have more.
const PageBytes = 64 << 10

// RangeResult is the answer to a read: the entries of a range, in the order of their keys. A [Service]
// returns one page of a long answer. [RangeResult.Next] requests the others, at the same revision. So
// a reader that is slow keeps a page, and an answer goes on when its replica is lost. The caller must
// close the result.
type RangeResult struct {
	Header
	Count   int      // entries of the range, whatever the limit
	Entries []*Entry // of the page
	More    bool     // the range has more entries than the page. After [RangeResult.Next] has returned none, the limit was the reason
	Details *Details // of the first page, if the [Source] has them

	Free func() // releases the memory of the page; nil: it was not counted

	read Read         // requests the next page
	next RangeRequest // for it
}

// Next returns the next entries, or none at the end. If it fails, it can be called again.
func (p *RangeResult) Next(ctx context.Context) ([]*Entry, error) {
	if len(p.Entries) == 0 && !p.Last() {
		p.Close()
		page, err := p.read(ctx, &p.next)
		if err != nil {
			return nil, err
		}
		p.Entries, p.More, p.Free, p.next.Node = page.Entries, page.More, page.Free, page.Node
	}
	entries := p.Entries
	p.Entries = nil
	if n := len(entries); n > 0 && p.read != nil {
		p.next.Key = After(entries[n-1].Key)
		if p.next.Limit -= n; p.next.Limit == 0 {
			p.read = nil // the limit is reached
		}
		p.next.Limit = max(0, p.next.Limit)
	}
	return entries, nil
}

// Last reports whether no entries follow those that [RangeResult.Next] has returned.
func (p *RangeResult) Last() bool { return len(p.Entries) == 0 && (p.read == nil || !p.More) }

// Close releases the memory of the answer. The caller need not have read all of it.
func (p *RangeResult) Close() {
	if p.Free != nil {
		p.Free()
		p.Free = nil
	}
}

// Read reads a range: [Service] has it.
type Read func(ctx context.Context, r *RangeRequest) (*RangeResult, error)

// ReadOn sets how [RangeResult.Next] requests further pages of the answer to r.
func (p *RangeResult) ReadOn(r *RangeRequest, read Read) {
	if !p.More {
		return // as in most answers
	}
	p.read, p.next = read, *r
	p.next.At = cmp.Or(r.At, p.Revision)
	p.next.Level, p.next.Least, p.next.Node = Session, p.next.At, p.Node
}
