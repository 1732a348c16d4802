package protocol

import "time"

// This file relates the timing of leases to that of replication. Leases must be renewed and must expire for as long as
// a standby may stay in sync, so every limit on the latency of a lease request is derived from [BacklogTimeout].
//
// The lock margin is not. A larger one would delay every takeover of a lock, and a response could not rely on it,
// because the lease may be expired by a later primary that runs another version. A slow response reports a shorter TTL
// instead; see [ReportedTTL] and "Deadlines and leases" in pkg/kv/DESIGN.md.

const (
	// BacklogTimeout is how long a record or read-index round may wait for a standby that makes progress, before the
	// primary requests the standby's removal from the in-sync set.
	BacklogTimeout = 2 * time.Second
	// MaxCommitDelay is how long a record or read-index round can take because of a standby's backlog. The extra second
	// covers the wait for a round to start, and the standby's removal.
	MaxCommitDelay = BacklogTimeout + time.Second
	// MaxWriteDelay is how long a write can take because of a standby's backlog. Under backpressure, it waits for one
	// commit before it is evaluated, and then for its own.
	MaxWriteDelay = 2 * MaxCommitDelay
)

const (
	// MaxLeaseAge is how much of a lease's TTL may have elapsed without a response accounting for it.
	MaxLeaseAge = time.Second
	// LockMargin is how much longer than its TTL a lease lasts if it may back a lock. It covers MaxLeaseAge, and one more
	// second because etcd's Go client checks for expiry only once a second. It must never be lowered, because other
	// versions rely on it.
	LockMargin = MaxLeaseAge + time.Second
)

// ReportedTTL returns the TTL to report to a holder that measures it from the response. ttl is what the primary granted
// or found remaining, and age is the time since the request was sent. The result is 0 if the holder cannot rely on the
// lease at all.
func ReportedTTL(ttl, age time.Duration) time.Duration {
	uncovered := max(0, age-MaxLeaseAge)
	return max(0, ttl-uncovered)
}

// MaxTime returns the later of a and b.
func MaxTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
