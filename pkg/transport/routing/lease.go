package routing

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Retries and a standby's backlog can deliver a response long after the primary started the lease. A caller that
// measured the TTL from that response would rely on an expired lock that another client may hold. Discarding slow
// responses is not enough, because under a backlog all of them are slow.
//
// A lease that a call grants or renews lasts for its TTL from the start of the call, and its holder must account for
// the latency: the Go library measures from the request, and the etcd API applies [protocol.ReportedTTL]. That does not
// suffice for a cached response, which can predate the call. A transaction must not be reapplied, so the lease that it
// granted is renewed instead. See "Deadlines and leases" in pkg/kv/DESIGN.md.

// Lease implements [kv.Service]. It always queries the primary, because no other replica knows a lease's remaining TTL.
// The remaining TTLs in the result account for the time that the request took, but the granted TTLs do not.
func (c *Client) Lease(ctx context.Context, req *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := req.Check(); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, c.RequestTimeout())
	defer cancel()
	r := request{client: c, leaseReq: req, start: time.Now()}
	if err := r.run(ctx); err != nil {
		return nil, err
	}

	age := time.Since(r.leaseSentAt)
	for i := range r.leaseRes.Leases {
		lease := &r.leaseRes.Leases[i]
		lease.Remaining = protocol.ReportedTTL(lease.Remaining, age)
	}
	return r.leaseRes, nil
}

// renewStaleGrant renews the lease granted by a transaction whose response is late or came from the deduplication
// cache. It returns nil if the response may be passed to the caller. The transaction has been applied even on error.
func (r *request) renewStaleGrant(ctx context.Context) error {
	res := r.txnRes
	ops := executedOps(r.txn, &res.Outcome)
	if len(ops) != 1 || ops[0].Kind != kv.OpGrant { // A grant is always alone in its branch.
		return nil
	}

	// No lock depends on this limit, so it can allow for any backlog.
	const maxAge = protocol.MaxWriteDelay
	if !res.Duplicate && time.Since(r.start) <= maxAge {
		return nil
	}

	ctx, cancel := context.WithDeadline(ctx, r.start.Add(r.client.RequestTimeout()+protocol.MaxLeaseAge))
	defer cancel()
	for {
		start := time.Now()
		_, err := r.client.Lease(ctx, &kv.LeaseRequest{Map: r.txn.Map, ID: res.Op(0).Lease.ID, Renew: true})
		switch {
		case problem.CodeOf(err) == problem.LeaseNotFound:
			return r.expiredError()
		case err != nil:
			return r.outcomeUnknownError("the write was applied, but its TTL may have expired", err)
		case time.Since(start) <= maxAge: // Otherwise the renewal is already stale.
			return nil
		}
	}
}

// expiredError returns the error for an applied write whose lock may have expired.
func (r *request) expiredError() error {
	return problem.Errorf(problem.LeaseNotFound,
		"the write was applied at revision %s, but its TTL may have expired: do not rely on it as a lock",
		r.txnRes.Revision)
}

// executedOps returns the branch of t that was executed.
func executedOps(t *kv.Txn, outcome *kv.Outcome) []kv.Op {
	if outcome.Succeeded {
		return t.Then
	}
	return t.Else
}
