package replica

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

// Txn implements [kv.Service]. A transaction that writes is evaluated, replicated and committed; a read-only
// transaction is a linearizable read.
//
// Errors are of type *problem.Error. The code outcome_unknown means that the transaction may have been applied or may
// still be. Any other code guarantees that it was not applied.
func (r *Replica) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	if t.Writes() {
		return r.primary.write(ctx, t)
	}
	if t.WantsStatus {
		return r.primaryStatus(ctx)
	}

	view, now, err := r.txnState(ctx, t)
	if err != nil {
		return nil, err
	}

	read := r.beginRead(ctx)
	defer read.end()
	out, err := read.withView(view).WithClock(now).Read(t)
	if err != nil {
		return nil, err
	}
	return &kv.TxnResult{Header: r.published.header(view), Outcome: out, Level: uint32(r.opts.Level())}, nil
}

// primaryStatus serves [kv.Txn.WantsStatus]. It is a linearizable read, so a deposed primary does not respond.
func (r *Replica) primaryStatus(ctx context.Context) (*kv.TxnResult, error) {
	view, err := r.primary.read(ctx)
	if err != nil {
		return nil, err
	}

	core := r.core.lock()
	defer core.unlock()
	if !core.Serving() {
		return nil, core.notServingError()
	}
	return &kv.TxnResult{
		Header:    r.published.header(view),
		Succeeded: true,
		Replicas:  len(core.MapConfig().InSync), // A standby that is only entering the set may still lack writes.
		Level:     uint32(r.opts.Level()),
		WallClock: r.opts.WallClock(),
	}, nil
}

// txnState returns the state and the expiry clock for a read-only transaction. No key that t covers is due in that state.
func (r *Replica) txnState(ctx context.Context, t *kv.Txn) (view *store.ReadView, now kv.Instant, err error) {
	switch {
	case !t.AllowReadLease:
		view, err = r.readState(ctx, kv.Linearizable, 0)
	case r.standby.connected.Load():
		return r.standbyTxnState(ctx, t)
	default:
		view, err = r.primary.readWithLease(ctx)
	}
	if err != nil {
		return nil, 0, err
	}

	now = r.clock.now()
	if view.HasDueKeys(now) {
		view, err = r.withoutDueKeys(ctx, view, t, now)
	}
	return view, now, err
}

// Range implements [kv.Service]. It blocks for a bounded time even if ctx has no deadline.
func (r *Replica) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	view, err := r.readState(ctx, q.Consistency, q.MinRevision)
	if err != nil {
		return nil, err
	}
	if q.At != 0 && ctx.Err() != nil { // Each page may be cheap, but the number of pages is unbounded.
		return nil, problem.RetryLater(problem.Overloaded, "request canceled before the page was read")
	}

	var now kv.Instant // Reads of a map that has never had a deadline save the system call.
	if view.ExpiryClock() != 0 {
		now = r.clock.now()
	}
	if q.WaitsForExpiry() && view.HasDueKeys(now) {
		t := &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: q.Key, End: q.End}}}
		if view, err = r.withoutDueKeys(ctx, view, t, now); err != nil {
			return nil, err
		}
	}

	read := r.beginRead(ctx)
	defer read.end()
	res, err := read.withView(view).WithClock(now).Range(q)
	if err != nil {
		return nil, err
	}
	res.Node = r.opts.Name
	res.SetPageReader(q, r.Range)
	return res, nil
}

func (r *Replica) beginRead(ctx context.Context) *meteredRead {
	return r.opts.Shared.beginRead(ctx, r.settings.requestTimeout())
}

// Lease implements [kv.Service]. Only the primary serves lease requests.
func (r *Replica) Lease(ctx context.Context, q *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	return r.primary.lease(ctx, q)
}

// Timeouts and age limits for reads at weaker consistency levels.
const (
	// staleReadTimeout is how long a stale read waits for its minimum revision before it is served from the current
	// state.
	staleReadTimeout = 200 * time.Millisecond
	// recoveryTimeout is how long after startup stale reads wait for the replica to learn which of its last records are
	// committed.
	recoveryTimeout = 800 * time.Millisecond
	// recentReadMaxAge is the maximum age of the primary's last frame at which a standby still serves recent reads.
	recentReadMaxAge = time.Second
)

// readState returns the state from which to serve a read at the given consistency level. Only session and stale reads
// wait for minRevision; a linearizable read already observes every revision returned to any client.
func (r *Replica) readState(ctx context.Context, level kv.Consistency, minRevision kv.Revision) (*store.ReadView, error) {
	reached := func(v *store.ReadView) bool { return v.Revision() >= minRevision }
	switch level {
	case kv.Linearizable:
		if r.standby.connected.Load() {
			return r.standby.readConfirmed(ctx)
		}
		return r.primary.read(ctx)
	case kv.Session:
		r.standby.requestCommit(reached)
		if !r.published.await(ctx, r.settings.requestTimeout(), reached) {
			return nil, problem.RetryLater(problem.Overloaded,
				"%s has not reached revision %s yet: it is at %s",
				r.opts.Name, minRevision, r.published.view.Load().Revision())
		}
	case kv.Stale:
		r.published.awaitRecovery(ctx)
		r.standby.requestCommit(reached)
		r.published.await(ctx, staleReadTimeout, reached)
	case kv.Recent:
		if !r.core.serving.Load() && !r.isRecent() {
			return nil, problem.RetryLater(problem.NotPrimary,
				"%s has had no contact with the primary for 1s, or is lagging", r.opts.Name)
		}
	}
	return r.published.view.Load(), nil
}

// isRecent reports whether this standby's state is close to the primary's. An in-sync standby has all committed
// records, but must first apply them after a restart.
func (r *Replica) isRecent() bool {
	if time.Since(r.standby.lastSeen.load()) > recentReadMaxAge {
		return false
	}
	if r.published.view.Load().Position().Seq < r.published.recoveredSeq {
		return false
	}
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig().IsInSync(r.opts.Self.UUID)
}
