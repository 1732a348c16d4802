package backup

import (
	"time"

	"understudy.example/pkg/kv"
)

// entry is a key that was read from a cluster or a backup.
//
// A deadline is measured on its map's expiry clock, which means nothing to another map. It therefore travels as a time
// on the client's clock. Each conversion rounds up and counts network delays in the key's favor, so a restored key does
// not expire early unless the clocks of the saving and the restoring machine disagree.
type entry struct {
	// With a deadline, TTL is the time that remained when the key was read from the cluster, and is never 0.
	kv.BackupEntry
	expires time.Time // set only with a deadline
}

// newEntry converts an entry and its TTL from a page that arrived at the given time.
func newEntry(e *kv.Entry, ttl time.Duration, arrived time.Time) entry {
	out := entry{Entry: *e, TTL: ttl}
	if out.hasDeadline() {
		out.TTL = min(ttl+time.Millisecond, kv.MaxTTL) // The server rounds down.
		out.expires = arrived.Add(out.TTL)
	}
	return out
}

func (e *entry) hasDeadline() bool { return e.Lease == kv.DeadlineLease }

func (e *entry) hasLease() bool { return e.Lease != 0 && !e.hasDeadline() }

func (e *entry) hasExpired(ignoreAge bool) bool {
	return e.hasDeadline() && e.remainingTTL(ignoreAge) == 0
}

// remainingTTL returns the TTL with which to restore a key that has a deadline, in whole milliseconds, or 0 if the key
// has expired. ignoreAge is [Target.IgnoreAge].
func (e *entry) remainingTTL(ignoreAge bool) time.Duration {
	if ignoreAge {
		return e.TTL
	}

	remaining := max(0, min(time.Until(e.expires), kv.MaxTTL))
	return (remaining + time.Millisecond - 1).Truncate(time.Millisecond)
}

// keySource streams one map's entries from a backup or a cluster. It calls yield for each entry in key order and stops
// at the first read or callback error. It may be called only once.
type keySource func(yield func(entry) error) error

// forEachBatch calls fn with batches of about batchBytes, which fn must not retain.
func (s keySource) forEachBatch(fn func([]entry) error) error {
	var batch []entry
	size := 0
	err := s(func(e entry) error {
		batch = append(batch, e)
		size += e.Size()
		if size < batchBytes {
			return nil
		}

		err := fn(batch)
		batch, size = batch[:0], 0
		return err
	})
	if err != nil || len(batch) == 0 {
		return err
	}
	return fn(batch)
}
