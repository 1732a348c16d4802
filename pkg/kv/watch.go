package kv

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
)

// WatchRequest requests all changes after revision After of a key or a range, which is
// given as in a [RangeRequest].
type WatchRequest struct {
	Map      protocol.MapID
	Key, End string
	After    Revision
	// Passed is how many of the changes at the revision behind After the caller has already. One transaction can
	// have more than an answer. Services may repeat them: see [WatchRequest.Take].
	Passed int
	Before bool // return also the entries before each change
	// Resumed means that this goes on with a watch that has seen everything up to After. A compaction that a client
	// asked for ends it only if it has missed something.
	Resumed bool
}

// Check returns a [problem.Error] if the request is not valid.
func (w *WatchRequest) Check() error { return checkRange(w.Key, w.End) }

// Take has the request go on after an event. It removes changes from the event that the caller has already, and
// reports false if nothing new is left.
func (w *WatchRequest) Take(e *Event) bool {
	if e.Revision <= w.After {
		return false
	}
	passed := 0
	if e.Revision == w.After+1 {
		passed = w.Passed
	}
	if again := min(passed-e.Place, len(e.Entries)); again > 0 {
		*e = e.from(again)
	}
	if e.Partial {
		w.After, w.Passed = e.Revision-1, max(passed, e.Place+len(e.Entries))
		return len(e.Entries) > 0
	}
	w.After, w.Passed = e.Revision, 0
	return true
}

// Watcher reads the events of a watch. It is not safe for concurrent use.
type Watcher interface {
	// Next returns the next event. After quiet without changes it returns an event
	// without entries. That one reports progress: all changes up to its revision have
	// been returned.
	Next(ctx context.Context, quiet time.Duration) (Event, error)
	Close()
}

// Event holds the changes that one transaction made to the watched keys, or a part of
// them.
type Event struct {
	Revision Revision
	Place    int      // how many changes of this revision are in earlier events
	Entries  []*Entry // in the order of the transaction
	// Before has, for each of Entries, the entry before the change; nil where there was none. It
	// is nil unless it was asked for.
	Before  []*Entry
	Partial bool // the next event has more of this revision
}

// Cut cuts an event into a part of about so many bytes, as [PageBytes] counts them, and the rest. The part has at
// least one change. The rest has none if the part is the whole event.
func (e *Event) Cut(bytes int) (part, rest Event) {
	n := 0
	for size := 0; n < len(e.Entries); n++ {
		if size += e.Entries[n].Size(); e.Before != nil && e.Before[n] != nil {
			size += e.Before[n].Size()
		}
		if n > 0 && size > bytes {
			break
		}
	}
	part, rest = *e, e.from(n)
	if n < len(e.Entries) {
		part.Entries, part.Partial = e.Entries[:n], true
		if e.Before != nil {
			part.Before = e.Before[:n]
		}
	}
	return part, rest
}

// from returns the event without its first n changes.
func (e *Event) from(n int) Event {
	rest := *e
	rest.Place, rest.Entries = e.Place+n, e.Entries[n:]
	if e.Before != nil {
		rest.Before = e.Before[n:]
	}
	return rest
}
