package reroute

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// A caller counts the time of a lease from the moment at which it gets the answer. But retries can deliver an answer
// long after the primary gave it. The caller would then rely on a lock that has expired, and that another client may
// hold. So an answer about a lease is returned only if it is recent. A lease request is simply repeated until it is. A
// transaction must not be applied again, so the leases that it has granted are renewed instead, unless they have
// only just begun. See section 4 of pkg/kv/DESIGN.md.

// maxLeaseAge is the longest time that a request may have taken if its answer says how long a lease lasts. That is safe
// because the primary lets a lock last two seconds longer than it says.
const maxLeaseAge = time.Second

// maxParallelRenewals is how many leases of a transaction are renewed concurrently. One after the other, thousands of
// them would take longer than maxLeaseAge.
const maxParallelRenewals = 64

// errStaleGrant means that too much of the time of a lease may have passed.
var errStaleGrant = errors.New("the lease must be renewed")

// Lease implements [kv.Service]. It always asks the primary, because no other replica knows how much time a lease has
// left. It repeats a request that took more than a second, until the hold is over.
func (c *Client) Lease(ctx context.Context, req *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := req.Check(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.RequestTimeout())
	defer cancel()
	for {
		r := request{client: c, leaseReq: req, start: time.Now()}
		if err := r.run(ctx); err != nil {
			return nil, err
		}
		if time.Since(r.start) <= maxLeaseAge {
			return r.leaseRes, nil
		}
		if ctx.Err() != nil {
			return nil, problem.RetryLater(problem.Overloaded, "lease responses are too slow to be reliable")
		}
	}
}

// grant is a lease that a transaction has granted.
type grant struct {
	id  kv.LeaseID
	ttl time.Duration
	key string // the key that was put with a time to live; empty if the lease itself was requested
}

// renewStaleGrants renews the leases that a transaction has granted, if its answer is late or is a stored one. It
// returns nil if the answer may be passed to the caller. The transaction has been applied even if it returns an error.
func (r *request) renewStaleGrants(ctx context.Context) error {
	res := r.txnRes
	storedWithoutResults := res.Truncated && res.Ops == nil
	if storedWithoutResults && r.txn.Conditional() && r.anyMayHaveExpired(executedOps(r.txn, &res.Outcome)) {
		return r.expiredError() // The answer does not name its leases, so they cannot be renewed.
	}
	grants := appendGrants(nil, r.txn, &res.Outcome)
	if len(grants) == 0 || (!res.Duplicate && time.Since(r.start) <= maxLeaseAge) {
		return nil
	}
	ctx, cancel := context.WithDeadline(ctx, r.start.Add(r.client.RequestTimeout()+maxLeaseAge))
	defer cancel()
	if r.areFresh(ctx, grants) {
		return nil
	}
	for {
		start := time.Now()
		if err := forEachGrant(ctx, grants, r.renew); err != nil {
			return err
		}
		if time.Since(start) <= maxLeaseAge { // Otherwise the first renewals are stale again.
			return nil
		}
	}
}

// areFresh reports whether all grants are of keys whose time began at most maxLeaseAge ago. That is usual for a
// write that has waited for a failover. The answer is then as good as a recent one. A renewal would do harm: a renewed
// lease starts anew in each epoch, so a key with a long time might never end.
//
// It asks the primary only if each lease belongs to a key, and the request is too recent for any of them to have
// expired. Otherwise the renewal is needed, because only its refusal shows that there was a forced failover meanwhile.
func (r *request) areFresh(ctx context.Context, grants []grant) bool {
	if slices.ContainsFunc(grants, func(g grant) bool { return g.key == "" || !r.tooRecentToExpire(g.ttl) }) {
		return false
	}
	start := time.Now()
	err := forEachGrant(ctx, grants, func(ctx context.Context, g grant) error {
		res, err := r.client.Lease(ctx, &kv.LeaseRequest{Map: r.txn.Map, ID: g.id})
		if err == nil && (g.ttl-res.Leases[0].Remaining > maxLeaseAge/2 || time.Since(start) > maxLeaseAge/2) {
			return errStaleGrant
		}
		return err
	})
	return err == nil
}

// forEachGrant calls fn for all grants concurrently, and returns the first error.
func forEachGrant(ctx context.Context, grants []grant, fn func(context.Context, grant) error) error {
	var workers sync.WaitGroup
	errs := make(chan error, maxParallelRenewals)
	for first := range min(maxParallelRenewals, len(grants)) {
		workers.Go(func() {
			for i := first; i < len(grants); i += maxParallelRenewals {
				if err := fn(ctx, grants[i]); err != nil {
					errs <- err
					return
				}
			}
		})
	}
	workers.Wait()
	close(errs)
	return <-errs
}

// renew renews one lease. It returns nil if that succeeds, or if the lease has ended in a harmless way.
func (r *request) renew(ctx context.Context, g grant) error {
	_, err := r.client.Lease(ctx, &kv.LeaseRequest{Map: r.txn.Map, ID: g.id, Renew: true})
	if problem.CodeOf(err) == problem.LeaseNotFound {
		var harmless bool
		harmless, err = r.endedHarmlessly(ctx, g)
		if err == nil && !harmless {
			return r.expiredError()
		}
	}
	if err != nil {
		return r.outcomeUnknownError("the write was applied, but its TTL may have expired", err)
	}
	return nil
}

// endedHarmlessly reports whether the write counts as a success although the lease g is gone. The lease of a key also
// ends when a later write replaces or deletes the key. That can happen before any answer arrives, so it is no error.
// Only a lock that has expired must not be reported as taken, because another client may hold it now.
func (r *request) endedHarmlessly(ctx context.Context, g grant) (bool, error) {
	if g.key == "" {
		return false, nil
	}
	if !r.txn.Conditional() {
		return true, nil // A write without a condition cannot have taken a lock.
	}
	if r.tooRecentToExpire(g.ttl) {
		return true, nil
	}
	// An expiry deletes the key. So if the key has existed ever since the write, a later write has ended the lease.
	res, err := r.client.Range(ctx, &kv.RangeRequest{Map: r.txn.Map, Key: g.key})
	if err != nil {
		return false, err
	}
	defer res.Close()
	return len(res.Entries) == 1 && res.Entries[0].Create <= r.txnRes.Revision && res.Entries[0].Lease != g.id, nil
}

// tooRecentToExpire reports whether a lock that this write has taken for ttl cannot have expired yet. The age of a
// stored answer under the caller's own id is unknown: an earlier request may have been applied long ago.
func (r *request) tooRecentToExpire(ttl time.Duration) bool {
	appliedByThisRequest := r.ticket != nil || !r.txnRes.Duplicate
	return appliedByThisRequest && time.Since(r.start) <= ttl+maxLeaseAge
}

// anyMayHaveExpired reports whether the time to live of any of ops may be over. It checks both branches of a nested
// transaction, because an answer without results does not say which was executed.
func (r *request) anyMayHaveExpired(ops []kv.Op) bool {
	return slices.ContainsFunc(ops, func(op kv.Op) bool {
		if op.TTL != 0 && !r.tooRecentToExpire(op.TTL) {
			return true
		}
		return op.Kind == kv.OpTxn && (r.anyMayHaveExpired(op.Txn.Then) || r.anyMayHaveExpired(op.Txn.Else))
	})
}

// expiredError returns the error for a write that was applied, and whose lock may have expired.
func (r *request) expiredError() error {
	return problem.Errorf(problem.LeaseNotFound,
		"the write was applied at revision %s, but its TTL may have expired: do not rely on it as a lock",
		r.txnRes.Revision)
}

// appendGrants appends the leases that t and its nested transactions have granted.
func appendGrants(grants []grant, t *kv.Txn, outcome *kv.Outcome) []grant {
	ops := executedOps(t, outcome)
	for i := range ops {
		result := outcome.Op(i)
		if result.Lease.ID != 0 {
			grants = append(grants, grant{id: result.Lease.ID, ttl: ops[i].TTL, key: ops[i].Key})
		} else if result.Txn != nil && ops[i].Txn != nil {
			grants = appendGrants(grants, ops[i].Txn, result.Txn)
		}
	}
	return grants
}

// executedOps returns the branch of t that was executed.
func executedOps(t *kv.Txn, outcome *kv.Outcome) []kv.Op {
	if outcome.Succeeded {
		return t.Then
	}
	return t.Else
}
