package kv

import (
	"context"
	"time"
)

// WatchRequest subscribes to all changes to a key or range after revision After. Key and End are as in [RangeRequest].
type WatchRequest struct {
	Map      MapID
	Key, End string
	After    Revision
	// Delivered is the number of changes at revision After+1 that the caller has already received, since a large
	// transaction can span several events. A service may resend them; [WatchRequest.Advance] filters them out.
	Delivered int
	Before    bool // include the previous entry with each change
	// Resumed marks the continuation of a watch that has received everything up to After. A client-requested compaction
	// cancels such a watch only if it has missed a change.
	Resumed bool
	// Summary asks for what Redis's keyspace notifications need: the [Entry.Cause] of each tombstone, which other watches do
	// not get, and values that only tell their Redis types, except for those of messages. It may omit flushed keys.
	Summary bool
	// RedisEvents asks for [Event.RedisEvents]. A client that does not set it cannot decode them.
	RedisEvents bool
}

// Check returns a [problem.Error] if the request is invalid.
func (w *WatchRequest) Check() error { return checkRange(w.Key, w.End) }

// Advance moves the request past e, so that resending the request resumes the watch. It strips already delivered
// changes from e and reports whether e contains anything new.
func (w *WatchRequest) Advance(e *Event) bool {
	if e.Revision <= w.After {
		return false
	}
	delivered := 0
	if e.Revision == w.After+1 {
		delivered = w.Delivered
	}
	if duplicates := min(delivered-e.Offset, len(e.Entries)); duplicates > 0 {
		*e = e.skip(duplicates)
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
	// Next blocks until the next event. If nothing changes for progressInterval, it returns a progress event: an
	// event without entries, indicating that all changes up to its revision have been delivered. Progress may also be
	// reported earlier. An idle watcher incurs work each time the interval elapses, so pass the longest acceptable
	// duration.
	Next(ctx context.Context, progressInterval time.Duration) (Event, error)
	// Close cancels the watch and releases its resources.
	Close()
}

// Event holds all or some of the changes that one transaction made to the watched keys.
type Event struct {
	Revision Revision
	Offset   int      // number of this revision's changes delivered in earlier events
	Entries  []*Entry // in transaction order
	// Before holds the previous entry for each element of Entries, or nil if the key did not exist. The slice is nil
	// unless [WatchRequest.Before] was set.
	Before []*Entry
	// RedisEvents holds the [Op.Events] for each element of Entries. It may be nil if all are empty, and is nil unless
	// [WatchRequest.RedisEvents] was set.
	RedisEvents []string
	Partial     bool // the revision continues in the next event
}

// Split divides e into a first part whose total [Entry.Size] is at most bytes, and the remainder. The first part always
// contains at least one change, even if that exceeds the limit. The remainder is empty if the whole event fits.
func (e *Event) Split(bytes int) (part, rest Event) {
	n := 0
	for size := 0; n < len(e.Entries); n++ {
		size += e.Entries[n].Size()
		if e.Before != nil && e.Before[n] != nil {
			size += e.Before[n].Size()
		}
		if e.RedisEvents != nil {
			size += len(e.RedisEvents[n])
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
		if e.RedisEvents != nil {
			part.RedisEvents = e.RedisEvents[:n]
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
	if e.RedisEvents != nil {
		rest.RedisEvents = e.RedisEvents[n:]
	}
	return rest
}
