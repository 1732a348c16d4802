package reroute

import (
	"context"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// maxLeaseAge is the most that an answer about a lease's time may have taken. Clients count the
// time from the answer, and the primary lets a lock last two seconds longer than it says.
const maxLeaseAge = time.Second

// Lease implements [kv.Service]. Only the primary knows how much time leases have left.
func (c *Client) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.Hold())
	defer cancel()
	for {
		x := request{Client: c, lease: r, began: time.Now()}
		if err := x.carry(ctx); err != nil {
			return nil, err
		}
		if time.Since(x.began) <= maxLeaseAge {
			return x.leases, nil
		}
		if ctx.Err() != nil {
			return nil, problem.RetryLater(problem.Overloaded, "answers about leases take too long to count on")
		}
	}
}

// freshen renews the leases that a transaction has granted, if the answer is old, or a kept one: they
// may nearly have ended. The transaction was applied, also where there is an error.
func (x *request) freshen(ctx context.Context) error {
	if x.done.Cut && x.done.Ops == nil && x.txn.Conditional() && x.mayHaveRunOut(branch(x.txn, &x.done.Outcome)) {
		return x.timeIsOver() // the answer was kept without its leases, so they cannot be renewed
	}
	grants := granted(nil, x.txn, &x.done.Outcome)
	if len(grants) == 0 || !x.done.Repeated && time.Since(x.began) <= maxLeaseAge {
		return nil
	}
	ctx, cancel := context.WithDeadline(ctx, x.began.Add(x.Hold()+maxLeaseAge))
	defer cancel()
	for {
		began := time.Now()
		if err := x.renew(ctx, grants); err != nil {
			return err
		}
		if time.Since(began) <= maxLeaseAge {
			return nil
		}
	}
}

// renewals is how many leases of a transaction are renewed at the same time. One after the other,
// thousands of them would take longer than maxLeaseAge.
const renewals = 64

func (x *request) renew(ctx context.Context, grants []grant) error {
	var all sync.WaitGroup
	failed := make(chan error, renewals)
	for first := range min(renewals, len(grants)) {
		all.Go(func() {
			for i := first; i < len(grants); i += renewals {
				if err := x.renewOne(ctx, grants[i]); err != nil {
					failed <- err
					return
				}
			}
		})
	}
	all.Wait()
	close(failed)
	return <-failed
}

// grant is a lease that a transaction has granted.
type grant struct {
	id  kv.LeaseID
	ttl time.Duration
	key string // that was put with it; empty: the lease itself was asked for
}

// branch returns the operations that were executed.
func branch(t *kv.Txn, o *kv.Outcome) []kv.Op {
	if o.Succeeded {
		return t.Then
	}
	return t.Else
}

// granted adds to grants the leases that t has granted.
func granted(grants []grant, t *kv.Txn, o *kv.Outcome) []grant {
	ops := branch(t, o)
	for i := range ops {
		if done := o.Op(i); done.Lease.ID != 0 {
			grants = append(grants, grant{done.Lease.ID, ops[i].TTL, ops[i].Key})
		} else if done.Txn != nil && ops[i].Txn != nil {
			grants = granted(grants, ops[i].Txn, done.Txn)
		}
	}
	return grants
}

// renewOne returns nil if the answer that has granted g may be passed on.
func (x *request) renewOne(ctx context.Context, g grant) error {
	_, err := x.Lease(ctx, &kv.LeaseRequest{Map: x.txn.Map, ID: g.id, Renew: true})
	if problem.CodeOf(err) == problem.LeaseNotFound {
		var harmless bool
		if harmless, err = x.endIsHarmless(ctx, g); err == nil && !harmless {
			return x.timeIsOver()
		}
	}
	if err == nil {
		return nil
	}
	e := problem.Errorf(problem.OutcomeUnknown, "the write was applied, but its time may be over: %v; ask again with the same request and the idempotency key %s", err, x.key())
	e.Key = x.key()
	return e
}

// endIsHarmless reports whether a write has succeeded although g cannot be renewed. The lease of a key also
// ends when a later write replaces or deletes the key. That can happen before any answer arrives, so it is
// no error. Only a lock that ran out must not be passed on: another client may have taken it.
func (x *request) endIsHarmless(ctx context.Context, g grant) (bool, error) {
	if g.key == "" {
		return false, nil
	}
	if !x.txn.Conditional() {
		return true, nil // no lock can hang on it
	}
	if x.youngerThan(g.ttl) {
		return true, nil
	}
	// A lease that runs out deletes its key.
	res, err := x.Range(ctx, &kv.RangeRequest{Map: x.txn.Map, Key: g.key})
	if err != nil {
		return false, err
	}
	defer res.Close()
	return len(res.Entries) == 1 && res.Entries[0].Create <= x.done.Revision && res.Entries[0].Lease != g.id, nil
}

// youngerThan reports whether it is too early for a lock of this write to have run out. Under an id of the
// caller, an earlier request may have been applied long ago.
func (x *request) youngerThan(ttl time.Duration) bool {
	return (x.ticket != nil || !x.done.Repeated) && time.Since(x.began) <= ttl+maxLeaseAge
}

// mayHaveRunOut reports whether the time of any of the operations may be over.
func (x *request) mayHaveRunOut(ops []kv.Op) bool {
	return slices.ContainsFunc(ops, func(op kv.Op) bool {
		return op.TTL != 0 && !x.youngerThan(op.TTL) || op.Kind == kv.OpTxn && (x.mayHaveRunOut(op.Txn.Then) || x.mayHaveRunOut(op.Txn.Else))
	})
}

func (x *request) timeIsOver() error {
	return problem.Errorf(problem.LeaseNotFound, "the write was applied at revision %s, but its time may be over: do not count on it as a lock", x.done.Revision)
}
