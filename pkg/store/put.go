package store

import (
	"slices"
	"strconv"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file implements the puts that depend on the key's current entry: increments, touches, puts that keep the value
// or the lease, and puts with a TTL, which reuse the key's lease. See sections 2 and 4 of pkg/kv/DESIGN.md.

// put fills in the value and the lease of a put, from the state before the transaction.
func (c *completer) put(op *kv.Op) error {
	if op.Lease != 0 {
		if _, ok := c.leases.get(op.Lease); !ok {
			return kv.LeaseNotFound(op.Lease)
		}
		if op.TTL != 0 {
			return problem.Errorf(problem.BadRequest, "put of key %s cannot have both a lease and a TTL", kv.Quote(op.Key))
		}
	}
	if op.TTL == 0 && !op.Increment && !op.KeepValue && !op.KeepLease {
		return nil
	}

	var old kv.Entry // a tombstone if the key does not exist
	if found, ok := c.get(op.Key); ok {
		old = found.unpack()
	} else if op.KeepValue || op.KeepLease {
		return problem.Errorf(problem.KeyNotFound, "key %s not found: cannot keep its value or lease", kv.Quote(op.Key))
	}

	switch {
	case op.Increment:
		return c.increment(op, &old)
	case op.IsTouch():
		return c.touch(op, &old)
	}

	if op.KeepValue {
		op.Value = old.Value
		c.replacedValue = true
	}
	if op.KeepLease {
		op.Lease = old.Lease
	}
	op.KeepValue, op.KeepLease = false, false
	return c.chooseLease(op, old.Lease)
}

// increment replaces the operation's delta with the sum, so that replicas apply it as an ordinary put.
func (c *completer) increment(op *kv.Op, old *kv.Entry) error {
	c.exclusive = append(c.exclusive, op.Key)

	var current int64
	if !old.Deleted() {
		var ok bool
		current, ok = kv.ParseInteger(old.Value)
		if !ok {
			return problem.Errorf(problem.BadRequest,
				"value of key %s is not a 64-bit integer: a counter holds text such as 42, without spaces or a newline",
				kv.Quote(op.Key))
		}
		op.Lease, op.TTL = old.Lease, 0
	}

	delta, _ := kv.ParseInteger(op.Value) // validated by [kv.Txn.Check]
	sum := current + delta
	if (sum < current) != (delta < 0) {
		return problem.Errorf(problem.BadRequest,
			"adding %d to key %s would overflow: the sum must be a signed 64-bit integer", delta, kv.Quote(op.Key))
	}

	op.Value = strconv.FormatInt(sum, 10)
	c.replacedValue = true
	return c.chooseLease(op, old.Lease)
}

// touch chooses the lease of a touch. KeepValue remains set, so the record does not contain the value.
func (c *completer) touch(op *kv.Op, old *kv.Entry) error {
	c.exclusive = append(c.exclusive, op.Key)
	if err := c.chooseLease(op, old.Lease); err != nil {
		return err
	}

	// A different lease requires a copy of the value, which the size of the record does not bound.
	if op.Lease != old.Lease {
		c.rewrittenBytes += len(old.Value)
	}
	if c.rewrittenBytes > kv.MaxTxn {
		return problem.Errorf(problem.TooLarge,
			"touched values exceed %d bytes: split the transaction into smaller ones", kv.MaxTxn)
	}
	return nil
}

// chooseLease sets the lease of a put that has a TTL. It reuses the key's current lease if no other key depends on it,
// which is much cheaper than revoking one lease and granting another.
func (c *completer) chooseLease(op *kv.Op, current kv.LeaseID) error {
	if op.TTL == 0 {
		return nil
	}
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

// checkExclusiveKeys rejects a resolved transaction that writes one of the incremented or touched keys a second time,
// because those operations were completed from the state before the transaction. [kv.Txn.Check] does not detect this
// for range deletes or nested transactions. It sorts keys.
func checkExclusiveKeys(t *kv.Txn, keys []string) (err error) {
	slices.Sort(keys)
	eachWrite(t, func(op *kv.Op) bool {
		i, _ := slices.BinarySearch(keys, op.Key)
		if op.Increment || op.IsTouch() {
			i++ // Skip the operation's own key.
		}

		if i < len(keys) && kv.Covers(op.Key, op.End, keys[i]) {
			err = problem.Errorf(problem.BadRequest, "key %s is written twice in one transaction", kv.Quote(keys[i]))
		}
		return err == nil
	})
	return err
}

// putKey executes a put other than a touch.
func (e *executor) putKey(op *kv.Op) (res kv.OpResult) {
	c := e.writeEntry(op)
	if op.TTL != 0 {
		granted := e.grant(op, true)
		if op.ReturnsLease() {
			res.Lease = granted
		}
	}

	if op.Increment {
		res.Number, _ = kv.ParseInteger(op.Value) // validated by [kv.Txn.Check]
	}
	if op.Prev && c.before != nil {
		res.Entries = e.appendResult(nil, c.before)
	}
	return res
}

// touch executes a touch. It rewrites the key only to attach it to a different lease.
func (e *executor) touch(op *kv.Op) (res kv.OpResult) {
	e.meter.Pace(e.putSteps(op))
	current, ok := e.get(op.Key)
	if !ok {
		return res // only in a corrupt record
	}

	if old := current.unpack(); old.Lease != op.Lease {
		current = e.writeEntry(&kv.Op{Key: op.Key, Value: old.Value, Lease: op.Lease}).after
	}
	e.grant(op, true)

	if op.Prev {
		res.Entries = e.appendResult(nil, current)
	}
	return res
}

// writeEntry stores the key, value and lease of op at the next revision.
func (e *executor) writeEntry(op *kv.Op) change {
	e.meter.Pace(e.putSteps(op))
	c := e.put(op, e.next)
	e.changes = append(e.changes, c)
	return c
}
