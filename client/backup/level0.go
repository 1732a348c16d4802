package backup

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Level 0: this file serves clusters that have not finalized their upgrade from 0.4.0, and the CLI of that version.
// Neither knows deadlines, so they get leases with the remaining TTL, rounded up to seconds.

// lowestServerInventedLease is the lowest ID of the leases that stand for deadlines in a page that was read without
// [kv.RangeRequest.WithTTLs].
const lowestServerInventedLease = kv.MaxLeaseID - kv.LeaseID(kv.MaxInstant)

// inventedLease returns the lease ID that a backup stores for a map's nth key if that key has a deadline. It is unique
// because a restore gives all keys of a lease the same TTL, and a granted lease is very unlikely to have it.
func inventedLease(n int) kv.LeaseID { return lowestServerInventedLease - kv.LeaseID(n) }

// withTTLs returns a reader that requests the remaining TTLs of keys with a deadline from the servers that support it.
// It must wrap a single server's or primary's reader, so that a rejection is not mistaken for a failure of that source.
func withTTLs(read kv.Read) kv.Read {
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		return kv.RangeWithTTLs(ctx, read, *r)
	}
}

// withLeaseFallback calls write, and calls it again with useLeases set if the map may have rejected its deadlines. The
// rejection is not remembered, because the upgrade can be finalized at any time.
func withLeaseFallback(write func(useLeases bool) error) error {
	err := write(false)
	if code := problem.CodeOf(err); code == problem.UnsupportedVersion || code == problem.BadRequest {
		return write(true)
	}
	return err
}
