package store

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// Level 0: this file serves clusters that have not finalized their upgrade from 0.4.0, and the clients of that version.
// A release that does not upgrade from level 0 can delete it, along with its callers. Such a release must still apply
// the records and snapshots in which a key has a lease of its own.

// errLevel0 rejects a request that needs deadlines.
var errLevel0 = protocol.FeatureLevel(0).Require(protocol.LevelDeadlines, "a deadline in milliseconds")

// checkLevel rejects t if it needs deadlines and the map has none. clock is as in [NextRecord].
func checkLevel(t *kv.Txn, clock kv.Instant) error {
	if clock == 0 && t.NeedsDeadlines() {
		return errLevel0
	}
	return nil
}

// inventLease presents e's deadline as a lease, for the backups and restores of 0.4.0, and returns the lease's TTL. Keys
// share the ID only if they have the same deadline, and a granted lease is very unlikely to have it.
func inventLease(e *kv.Entry, expiry kv.Expiry) time.Duration {
	e.Lease = kv.MaxLeaseID - kv.LeaseID(expiry.Deadline)
	return kv.RoundTTL(min(expiry.Remaining()+time.Millisecond, kv.MaxTTL))
}

// chooseLease sets the lease of a put that has a TTL. It reuses the key's current lease if no other key depends on it,
// which is much cheaper than revoking one lease and granting another.
func (c *completer) chooseLease(op *kv.Op, current kv.LeaseID) error {
	if current != 0 && c.leases.isPrivate(current) && !c.isAttached(current) {
		op.Lease = current
		return nil
	}
	return c.grant(op)
}

// isAttached reports whether the transaction attaches a key to the lease by its ID.
func (c *completer) isAttached(id kv.LeaseID) bool {
	if soleKind(c.request) == kv.OpPut {
		return false // The only operation has a TTL instead.
	}

	if c.attached == nil {
		c.attached = map[kv.LeaseID]bool{}
		eachWrite(c.request, func(op *kv.Op) bool {
			c.attached[op.Lease] = true
			return true
		})
	}
	return c.attached[id]
}

// isPrivate reports whether a lease was granted for a single key, has no other key, and may be extended.
func (l *leases) isPrivate(id kv.LeaseID) bool {
	if entry, _ := l.get(id); !entry.perKey || entry.nonRenewable {
		return false
	}

	keys := 0
	l.ascendKeys(id, func(string) bool {
		keys++
		return keys < 2
	})
	return keys == 1
}
