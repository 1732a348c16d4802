package tally

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// minCanceledWait is how long a canceled request must have waited to count as failed. An exiting application also
// cancels its requests, which does not indicate a cluster problem.
const minCanceledWait = 100 * time.Millisecond

// Observed wraps s to call add, such as [Counter.Add], after each read, transaction and lease request. failed is 1 if
// the cluster failed to serve the request, and 0 otherwise. Watches are not counted. add must be safe for concurrent
// use.
func Observed(s kv.Service, add func(failed uint64, took time.Duration)) kv.Service {
	return observed{s, add}
}

type observed struct {
	kv.Service
	add func(failed uint64, took time.Duration)
}

func (o observed) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	start := time.Now()
	res, err := o.Service.Range(ctx, r)
	o.count(ctx, start, err)
	return res, err
}

func (o observed) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	start := time.Now()
	res, err := o.Service.Txn(ctx, t)
	o.count(ctx, start, err)
	return res, err
}

func (o observed) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	start := time.Now()
	res, err := o.Service.Lease(ctx, r)
	o.count(ctx, start, err)
	return res, err
}

func (o observed) count(ctx context.Context, start time.Time, err error) {
	took, failed := time.Since(start), uint64(0)
	if err != nil && isClusterFailure(err) && !gaveUpEarly(ctx, start, took) {
		failed = 1
	}
	o.add(failed, took)
}

// gaveUpEarly reports whether the client gave the cluster no time to respond.
func gaveUpEarly(ctx context.Context, start time.Time, took time.Duration) bool {
	if deadline, ok := ctx.Deadline(); ok && !deadline.After(start) {
		return true
	}
	return took < minCanceledWait && errors.Is(ctx.Err(), context.Canceled)
}

// isClusterFailure reports whether err is a failure of the cluster rather than the rejection of an invalid request.
func isClusterFailure(err error) bool {
	code := problem.CodeOf(err)
	return code == "" || code == problem.OutOfMemory || code.Meaning().Exit == problem.ExitUnavailable
}
