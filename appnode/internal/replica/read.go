package replica

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
)

// staleWait is how long a stale read waits for the revision that it names, before it answers
// the state as it is.
const staleWait = 200 * time.Millisecond

// startWait is how long after the start of a replica stale reads wait for it to learn which of its
// last records are committed.
const startWait = 800 * time.Millisecond

// recentWithin is how long ago a standby may have heard the primary to answer recent reads.
const recentWithin = time.Second

// Txn implements [kv.Service]: it has a transaction judged, replicated and committed. The
// error is a *problem.Error: outcome_unknown if the transaction may or may not come to be
// applied, any other if it certainly was not.
func (r *Replica) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	if t.Writes() {
		return r.primary.write(t)
	}
	view, err := r.readState(ctx, kv.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	out, err := view.Read(t)
	if err != nil {
		return nil, err
	}
	return &kv.TxnResult{Header: r.published.header(view), Outcome: out}, nil
}

// Range implements [kv.Service]. It bounds its own waiting by the hold.
func (r *Replica) Range(ctx context.Context, q *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := q.Check(); err != nil {
		return nil, err
	}
	view, err := r.readState(ctx, q.Level, q.Least)
	if err != nil {
		return nil, err
	}
	res, err := view.Range(q)
	if err != nil {
		return nil, err
	}
	res.Node = r.opts.Name
	res.ReadOn(q, r.Range)
	return res, nil
}

// readState returns the state to answer from. least is the revision that it has at least; a
// linearizable read has every revision that was answered.
func (r *Replica) readState(ctx context.Context, level kv.Level, least kv.Revision) (*store.View, error) {
	reached := func(v *store.View) bool { return v.Revision() >= least }
	switch level {
	case kv.Linearizable:
		if r.standby.connected.Load() {
			return r.standby.readConfirmed(ctx)
		}
		return r.primary.read(ctx)
	case kv.Session:
		r.standby.hurryCommit(reached)
		if !r.published.await(ctx, r.settings.hold(), reached) {
			return nil, problem.RetryLater(problem.Overloaded, "%s has not reached revision %s yet: it is at %s", r.opts.Name, least, r.published.view.Load().Revision())
		}
	case kv.Stale:
		r.published.awaitStart(ctx)
		r.standby.hurryCommit(reached)
		r.published.await(ctx, staleWait, reached)
	case kv.Recent:
		if !r.core.serving.Load() && !r.isRecent() {
			return nil, problem.RetryLater(problem.NotPrimary, "%s has not heard the primary for a second, or is behind", r.opts.Name)
		}
	}
	return r.published.view.Load(), nil
}

// isRecent tells whether this standby shows about what the primary does. One in sync has all that is
// committed, but after its start it has to apply that first.
func (r *Replica) isRecent() bool {
	if time.Since(r.standby.heard.last()) > recentWithin || r.published.view.Load().Position().Seq < r.published.recovered {
		return false
	}
	core := r.core.lock()
	defer core.unlock()
	return core.MapConfig().IsInSync(r.opts.Me.UUID)
}
