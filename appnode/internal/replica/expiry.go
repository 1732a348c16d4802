package replica

import (
	"context"
	"encoding/binary"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/access"
)

// This file deletes the keys whose deadline has passed. Only the primary's writer does so, with expiry records, which
// it writes for three reasons:
//   - It sweeps the map shortly after the earliest deadline, and keeps the standbys' clocks current.
//   - A write covers a due key. Package store then produces the record in place of the write's own.
//   - A linearizable read covers a due key, and waits until its deletion has committed.
//
// A request deletes only the keys that it covers, so it does not wait for the sweep of a mass expiry. Expiry records are
// exempt from min-replicas, because reads depend on them. See pkg/store/expiry.go and "Deadlines and leases" in
// pkg/kv/DESIGN.md.

const (
	// maxUncommittedExpiryBytes pauses the sweep. The writer produces records far faster than a slow link carries them,
	// and a backlog would remove the standby from the in-sync set.
	maxUncommittedExpiryBytes = 128 << 10
	// maxKeysPerReadUnderBacklog is how many keys a read may delete at a time while the sweep is paused. Reads of many
	// different ranges would otherwise flood the standby, and pausing them too would make them wait for the whole sweep.
	maxKeysPerReadUnderBacklog = 100
	// A request that covers many due keys fails with [problem.Expiring] after this much work, and is retried. A write
	// would otherwise block its caller's other writes, and a read would time out although it is making progress.
	maxExpiryRecordsPerWrite = 10
	maxExpiryBytesPerWrite   = 128 << 10
	maxExpiryWaitPerRead     = 250 * time.Millisecond // The CLI tries another monitor after a second without a response.
	// The writer checks again after these intervals if a due sweep was blocked, usually by a switchover or a backlog.
	sweepRetryInterval    = 10 * time.Millisecond
	fullDiskSweepInterval = time.Second
)

// expiringError returns the error for a request that has deleted due keys, and covers more of them.
func expiringError() error {
	return problem.RetryLater(problem.Expiring, "expired keys in the request's range are still being deleted")
}

// countExpiryRecord counts an expiry record of the given size that had to precede w's transaction, and turns eval into a
// rejection if w has reached a limit. Like any rejection, it is delivered once the records have committed, so retries
// cannot build a backlog.
func (w *write) countExpiryRecord(eval *store.Evaluation, size int) {
	w.expiryRecords++
	w.expiryBytes += size
	if w.expiryRecords > maxExpiryRecordsPerWrite || w.expiryBytes >= maxExpiryBytesPerWrite {
		eval.Retry = false
		eval.Err = expiringError()
	}
}

// newExpiryWrite returns a write for an expiry record that deletes keys, unless they are no longer due.
func newExpiryWrite(keys []string) *write {
	size := binary.MaxVarintLen64
	for _, key := range keys {
		size += binary.MaxVarintLen16 + len(key)
	}
	size = min(size, store.MaxExpiryPayload)

	return &write{isExpiry: true, dueKeys: keys, size: size, queuedAt: time.Now(), done: make(chan writeResult, 1)}
}

// announceClock makes the writer send the expiry clock to the standbys. A standby that was catching up has set its clock
// from old records, and would expire keys late if it were promoted.
func (p *primary) announceClock(_ *lockedCore) {
	if e := p.current; e != nil {
		e.mustAnnounce.Store(true)
		e.wake.Notify()
	}
}

// sweep returns the expiry write that is due, or nil. Only the writer calls it.
func (e *primaryEpoch) sweep() *write {
	if e.latest.ExpiryClock() == 0 || e.space.full.Load() {
		return nil
	}

	now, next := e.clock.now(), e.latest.NextExpiry()
	var keys []string
	switch {
	case next != 0 && next <= now && e.uncommittedExpiryBytes.Load() < maxUncommittedExpiryBytes:
		keys = e.latest.EarliestDueKeys(now)
	case !e.mustAnnounce.Load():
		return nil
	}

	w := newExpiryWrite(keys)
	w.internal = true
	return w
}

// untilSweep returns how long the idle writer may sleep before it calls sweep. ok is false if there is no limit.
func (e *primaryEpoch) untilSweep() (wait time.Duration, ok bool) {
	next := e.latest.NextExpiry()
	if next == 0 {
		return 0, false
	}
	if e.space.full.Load() {
		return fullDiskSweepInterval, true
	}

	if wait := next.Sub(e.clock.now()); wait > 0 {
		return wait, true
	}
	return sweepRetryInterval, true
}

// executeExpiry is like [primaryEpoch.execute] for an expiry write.
func (e *primaryEpoch) executeExpiry(w *write, next store.NextRecord, buf []byte) (store.Evaluation, []byte, error) {
	// Many readers of a popular key ask for the same deletion.
	isDue := func(key string) bool { return e.latest.IsDue(key, next.Clock) }
	if !w.internal && !slices.ContainsFunc(w.dueKeys, isDue) {
		return store.Evaluation{}, buf, nil
	}

	eval, buf, err := e.latest.Expire(w.dueKeys, next, buf)
	w.steps += eval.Steps
	eval.Changed = false // The reader made no change of its own, so its outcome is never unknown.
	return eval, buf, err
}

// expire deletes those of keys that are still due, and returns once that has committed.
func (p *primary) expire(ctx context.Context, keys []string) error {
	w := newExpiryWrite(keys)
	w.ctx = ctx
	w.caller = access.CallerFromContext(ctx)
	if err := p.enqueue(w); err != nil {
		return err
	}
	return (<-w.done).err
}

// withoutDueKeys returns a committed state, at least as recent as view, in which t covers no key that is due at now.
// The caller must have taken now after the read arrived. Keys that become due later are ignored, or a read of a busy
// range would never finish.
func (r *Replica) withoutDueKeys(
	ctx context.Context, view *store.ReadView, t *kv.Txn, now kv.Instant,
) (*store.ReadView, error) {
	for start := time.Now(); ; view = r.published.view.Load() {
		read := r.beginRead(ctx)
		keys, err := read.withView(view).WithClock(now).DueKeys(t)
		read.end()
		if err != nil || len(keys) == 0 {
			return view, err
		}
		if time.Since(start) >= maxExpiryWaitPerRead {
			return nil, expiringError()
		}

		// Only the primary deletes keys, so a standby waits for its expiry record. Then check the new state.
		if r.standby.connected.Load() {
			err = r.awaitExpiry(ctx, keys[0], now)
		} else {
			err = r.primary.expire(ctx, keys)
		}
		if err != nil {
			return nil, err
		}
		now = min(now, r.clock.now()) // The primary may have set this standby's clock back.
	}
}

// awaitExpiry waits on a standby until key is no longer due at now. After an error, the read falls back to the primary.
func (r *Replica) awaitExpiry(ctx context.Context, key string, now kv.Instant) error {
	expired := func(v *store.ReadView) bool { return !v.IsDue(key, min(now, r.clock.now())) }
	if !r.published.await(ctx, maxExpiryWaitPerRead, expired) {
		return problem.RetryLater(problem.Overloaded, "%s has not received the deletion of an expired key yet", r.opts.Name)
	}
	return nil
}

// ExpiringKeys returns the number of clients' keys with a deadline in each Redis database.
func (r *Replica) ExpiringKeys() []int { return r.published.view.Load().ExpiringKeys() }
