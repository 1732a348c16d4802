package kv

import (
	"time"
)

// Instant is a time on a map's expiry clock, in milliseconds. The clock has an arbitrary origin, so only the
// difference between two instants of the same map is meaningful. The zero value means none. See "Deadlines and leases" in
// pkg/kv/DESIGN.md.
type Instant int64

// MaxInstant is the latest instant, almost 9,000 years after the origin.
const MaxInstant Instant = 1<<48 - 1

// Add returns the instant d after i, rounded down.
func (i Instant) Add(d time.Duration) Instant { return i + Instant(d.Milliseconds()) }

// Sub returns the duration i-earlier, limited to [MaxTTL] in either direction.
func (i Instant) Sub(earlier Instant) time.Duration {
	const limit = Instant(MaxTTL / time.Millisecond)
	return time.Duration(max(-limit, min(i-earlier, limit))) * time.Millisecond
}

// DeadlineLease is the [Entry.Lease] of a key that has a deadline. It is not a valid lease ID, and only tells a reader
// that the key expires.
const DeadlineLease = MaxLeaseID + 1

// Expiry is the result of a read with [Op.Precise].
type Expiry struct {
	Deadline Instant // 0 if the key is missing, permanent or attached to a lease
	Now      Instant // the expiry clock at the time of the read
}

// Remaining returns the time until the deadline, rounded down to milliseconds, or 0 if it has passed.
func (e Expiry) Remaining() time.Duration {
	// The clock is rounded down, so up to a millisecond has passed since Now.
	return max(0, e.Deadline.Sub(e.Now+1))
}

// ttlUnit returns the unit of a TTL: milliseconds if it is precise, and otherwise seconds.
func ttlUnit(precise bool) time.Duration {
	if precise {
		return time.Millisecond
	}
	return time.Second
}
