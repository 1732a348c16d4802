package tally

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// patience is how long a request must have waited to count as failed when its client cancels it.
// Programs that end cancel their requests too, and that says nothing of the cluster.
const patience = 100 * time.Millisecond

// Observed returns a service that calls add, such as [Counter.Add], at the end of each read,
// transaction and request about a lease. Watches are not counted.
func Observed(s kv.Service, add func(failed uint64, took time.Duration)) kv.Service {
	return observed{s, add}
}

type observed struct {
	kv.Service
	add func(failed uint64, took time.Duration)
}

func (o observed) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	began := time.Now()
	res, err := o.Service.Range(ctx, r)
	o.ended(ctx, began, err)
	return res, err
}

func (o observed) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	began := time.Now()
	res, err := o.Service.Txn(ctx, t)
	o.ended(ctx, began, err)
	return res, err
}

func (o observed) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	began := time.Now()
	res, err := o.Service.Lease(ctx, r)
	o.ended(ctx, began, err)
	return res, err
}

func (o observed) ended(ctx context.Context, began time.Time, err error) {
	took, failed := time.Since(began), uint64(0)
	if err != nil && unavailable(err) && !withdrawn(ctx, began, took) {
		failed = 1
	}
	o.add(failed, took)
}

// withdrawn returns true if the client gave the cluster no time to answer.
func withdrawn(ctx context.Context, began time.Time, took time.Duration) bool {
	deadline, has := ctx.Deadline()
	return has && !deadline.After(began) || took < patience && errors.Is(ctx.Err(), context.Canceled)
}

// unavailable tells an error of the cluster from the refusal of a request that is wrong.
func unavailable(err error) bool {
	code := problem.CodeOf(err)
	return code == "" || code == problem.OutOfMemory || code.Meaning().Exit == problem.ExitUnavailable
}
