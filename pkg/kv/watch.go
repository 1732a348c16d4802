package kv

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
)

// WatchRequest asks for all changes of a key or a range after revision After. Key and End are as in a [RangeRequest].
type WatchRequest struct {
	Map      protocol.MapID
	Key, End string
	After    Revision
	// Delivered is how many changes of revision After+1 the caller already has. One transaction can have more changes
	// than fit into an event. A service may still send them again, and [WatchRequest.Advance] removes them.
	Delivered int
	Before    bool // also return the entry before each change
	// Resumed means that the request continues a watch that has seen everything up to After. A compaction that a
	// client asked for ends such a watch only if the watch has missed a change.
	Resumed bool
}

// Check returns a [problem.Error] if the request is not valid.
func (w *WatchRequest) Check() error { return checkRange(w.Key, w.End) }

// Advance advances the request past an event, so that sending it again continues the watch. It removes from the event
// the changes that the caller already has. It returns false if the event has nothing new.
func (w *WatchRequest) Advance(e *Event) bool {
	if e.Revision <= w.After {
		return false
	}
	delivered := 0
	if e.Revision == w.After+1 {
		delivered = w.Delivered
	}
	if repeated := min(delivered-e.Offset, len(e.Entries)); repeated > 0 {
		*e = e.skip(repeated)
	}
	if e.Partial {
		w.After, w.Delivered = e.Revision-1, max(delivered, e.Offset+len(e.Entries))
		return len(e.Entries) > 0
	}
	w.After, w.Delivered = e.Revision, 0
	return true
}

// Watcher reads the events of a watch. It is not safe for concurrent use.
type Watcher interface {
	// Next waits for the next event. If nothing changes for the duration quiet, it returns an event without
	// entries. Such an event reports progress: all changes up to its revision have been returned. Progress may
	// also be reported earlier. An idle watcher costs work whenever quiet elapses, so pass the longest acceptable time.
	Next(ctx context.Context, quiet time.Duration) (Event, error)
	// Close ends the watch and releases its resources.
	Close()
}

// Event holds the changes that one transaction made to the watched keys, or a part of
// them.
type Event struct {
	Revision Revision
	Offset   int      // how many changes of this revision are in earlier events
	Entries  []*Entry // in the order of the transaction
	// Before has, for each of Entries, the entry before the change, or nil if the key did not exist. The slice is
	// nil unless the request has set [WatchRequest.Before].
	Before  []*Entry
	Partial bool // the next event has more of this revision
}

// Split splits an event into a first part of at most the given bytes, as [Entry.Size] counts them, and the rest. The
// part has at least one change, even if that is larger. The rest has no changes if the whole event fits.
func (e *Event) Split(bytes int) (part, rest Event) {
	n := 0
	for size := 0; n < len(e.Entries); n++ {
		size += e.Entries[n].Size()
		if e.Before != nil && e.Before[n] != nil {
			size += e.Before[n].Size()
		}
		if n > 0 && size > bytes {
			break
		}
	}
	part, rest = *e, e.skip(n)
	if n < len(e.Entries) {
		part.Entries, part.Partial = e.Entries[:n], true
		if e.Before != nil {
			part.Before = e.Before[:n]
		}
	}
	return part, rest
}

// skip returns the event without its first n changes.
func (e *Event) skip(n int) Event {
	rest := *e
	rest.Offset, rest.Entries = e.Offset+n, e.Entries[n:]
	if e.Before != nil {
		rest.Before = e.Before[n:]
	}
	return rest
}
