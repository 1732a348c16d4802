package requeststats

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

// Instrument wraps s to call add, such as [Counter.Add], after each read, transaction and lease request. failed is 1 if
// the cluster failed to serve the request, and 0 otherwise. Watches are not counted. add must be safe for concurrent
// use.
func Instrument(s kv.Service, add func(failed uint64, latency time.Duration)) kv.Service {
	return InstrumentFunc(s, IsClusterFailure, add)
}

// InstrumentFunc is like [Instrument], but isFailure decides which errors count as failures.
func InstrumentFunc(s kv.Service, isFailure func(error) bool, add func(failed uint64, latency time.Duration)) kv.Service {
	return instrumented{s, isFailure, add}
}

type instrumented struct {
	kv.Service
	isFailure func(error) bool
	add       func(failed uint64, latency time.Duration)
}

func (i instrumented) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	start := time.Now()
	res, err := i.Service.Range(ctx, r)
	i.count(ctx, start, err)
	return res, err
}

func (i instrumented) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	start := time.Now()
	res, err := i.Service.Txn(ctx, t)
	i.count(ctx, start, err)
	return res, err
}

func (i instrumented) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	start := time.Now()
	res, err := i.Service.Lease(ctx, r)
	i.count(ctx, start, err)
	return res, err
}

func (i instrumented) count(ctx context.Context, start time.Time, err error) {
	latency, failed := time.Since(start), uint64(0)
	if err != nil && i.isFailure(err) && !canceledEarly(ctx, start, latency) {
		failed = 1
	}
	i.add(failed, latency)
}

// canceledEarly reports whether the client gave the cluster no time to respond.
func canceledEarly(ctx context.Context, start time.Time, latency time.Duration) bool {
	if deadline, ok := ctx.Deadline(); ok && !deadline.After(start) {
		return true
	}
	return latency < minCanceledWait && errors.Is(ctx.Err(), context.Canceled)
}

// IsClusterFailure reports whether err is a failure of the cluster rather than the rejection of an invalid request.
func IsClusterFailure(err error) bool {
	code := problem.CodeOf(err)
	return code == "" || code == problem.OutOfMemory || code.Meaning().Exit == problem.ExitUnavailable
}
