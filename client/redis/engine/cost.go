package engine

import (
	"context"
	"slices"
	"time"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// This file measures the [rounds.Cost] of the commands that bypass the rounds.

// chargedTxn sends a transaction from [translate], if possible with those of other connections. It adds its time to the
// programs that write very many keys. They bypass the committer, but other writes wait for them on the primary.
func (c *Conn) chargedTxn(ctx context.Context, t *kv.Txn, programs []*Program) (*kv.TxnResult, error) {
	if !slices.ContainsFunc(programs, (*Program).HasManyKeys) || !t.Writes() {
		return c.engine.join(ctx, c.client, t).await()
	}

	ctx, elapsed := c.startTimer(ctx)
	res, err := c.engine.txn(ctx, t) // It is too large to be merged.
	if err != nil && !resp.IsRejection(err) {
		return res, err
	}

	for _, p := range programs {
		if p.HasManyKeys() {
			p.Cost.Time += elapsed()
		}
	}
	return res, err
}

// startTimer times the requests that use the returned context. elapsed returns 0 if one has waited for a failover.
func (c *Conn) startTimer(ctx context.Context) (_ context.Context, elapsed func() time.Duration) {
	start, hadOutage := time.Now(), false
	ctx = routing.WithWantedFunc(ctx, func(lastOutage time.Time) bool {
		hadOutage = hadOutage || lastOutage.After(start)
		return c.client.IsWanted(lastOutage)
	})

	return ctx, func() time.Duration {
		if hadOutage {
			return 0
		}
		return time.Since(start)
	}
}

// TakeCost returns and resets the cost of the listings and flushes since its last call.
func (c *Conn) TakeCost() rounds.Cost {
	cost := rounds.Cost{Time: c.cost}
	c.cost = 0
	return cost
}

// deletedKeys returns how many keys a transaction of range deletions has deleted.
func deletedKeys(outcome *kv.Outcome) (count int) {
	for _, op := range outcome.Ops {
		count += op.Count
		if op.Txn != nil {
			count += deletedKeys(op.Txn)
		}
	}
	return count
}
