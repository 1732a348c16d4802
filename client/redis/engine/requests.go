package engine

import (
	"context"
	"time"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/transport/routing"
)

// This file sends the requests of all paths to the cluster.

// read performs reads in one transaction. It does not use a read lease.
func (e *Engine) read(ctx context.Context, id kv.MapID, ops ...kv.Op) (*kv.TxnResult, error) {
	return e.txn(ctx, &kv.Txn{Map: id, Then: ops})
}

// getOp returns the operation that reads a key.
func getOp(key string) kv.Op { return kv.Op{Kind: kv.OpRange, Key: key, Precise: true} }

// textOf returns the string that a [getOp] has read, or "" if the key is missing or holds a collection.
func textOf(result kv.OpResult) string {
	if len(result.Entries) == 0 {
		return ""
	}
	value, _ := collection.Decode(result.Entries[0].Key, result.Entries[0].Value)
	return value.Text
}

// readEntry reads a single key, and returns nil if it is missing.
func (e *Engine) readEntry(ctx context.Context, request *kv.RangeRequest) (*kv.Entry, error) {
	res, err := e.options.Service.Range(ctx, request)
	if err != nil {
		return nil, err
	}
	defer res.Close()

	if len(res.Entries) == 0 {
		return nil, nil
	}
	return res.Entries[0], nil
}

// cachedTxn is like [Engine.txn], but tries the read cache first.
func (e *Engine) cachedTxn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if res := e.options.Cached(t); res != nil {
		return res, nil
	}
	return e.txn(ctx, t)
}

// txn is like [Engine.send]. If it returns no error, each operation has its result.
func (e *Engine) txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := e.send(ctx, t)
	if err == nil && res.Truncated {
		return nil, rounds.ErrRepliesLost
	}
	return res, err
}

// maxWriteAge is how long a write may be retried as it is. Its values can contain the time at which it was
// made, so after a longer outage it is withdrawn, and its commands run again.
const maxWriteAge = 10 * time.Second

// send executes a transaction. A withdrawable write waits for its outcome through any outage.
func (e *Engine) send(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if t.Size() > kv.MaxTxn {
		return nil, t.Check()
	}
	if !t.Writes() {
		return e.options.Service.Txn(ctx, t)
	}

	defer e.written.Notify()
	ctx = limitWriteAge(ctx, time.Now())
	sweeps := e.reclaimer.sweeps.Load()
	res, err := e.options.Service.Txn(ctx, t)
	if problem.CodeOf(err) == problem.OutOfMemory && e.reclaim(ctx, t, sweeps) {
		res, err = e.options.Service.Txn(ctx, t)
	}
	if problem.CodeOf(err) == problem.OutOfMemory {
		e.rejectedAt.Store(new(time.Now()))
	}
	return res, err
}

// limitWriteAge also withdraws a write [maxWriteAge] after it was made, if ctx makes it withdrawable.
func limitWriteAge(ctx context.Context, made time.Time) context.Context {
	isWanted := routing.WantedFuncFromContext(ctx)
	if isWanted == nil {
		return ctx
	}
	return routing.WithWantedFunc(ctx, func(lastOutage time.Time) bool {
		return isWanted(lastOutage) && time.Since(made) < maxWriteAge
	})
}

// FullMapTime is how long the map counts as full after it has rejected a write. Until then, commits claim the reserve at
// their first attempt, and workers do not prepare large batches that would be rejected.
const FullMapTime = 10 * time.Second

// isMapFull reports whether the map has rejected a write within [FullMapTime].
func (e *Engine) isMapFull() bool {
	rejectedAt := e.rejectedAt.Load()
	return rejectedAt != nil && time.Since(*rejectedAt) < FullMapTime
}
