package engine

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// A program's latency does not show whether it was slow, or waited for one that was. Nor does the time of its execution,
// because a failover or a busy host can stall any. Time is therefore charged only to a program that has done at least this
// much work itself.
const (
	costlySteps = 1e6
	costlyReads = 8
	// From costlyBytes, the program also accounts for most of its round's snapshot and commit.
	costlyBytes = maxRoundWrites
	// costlyKeys is for the commands that are not programs, and list or delete keys on the nodes.
	costlyKeys = 1000
)

// longSteps is the work that fills a round. Repeating that much after a conflict delays the proxy's other programs too.
const longSteps = int64(maxRoundTime / time.Nanosecond)

// Cost describes how long a program has kept the proxy's other programs waiting.
type Cost struct {
	Time    time.Duration  // over all its executions; 0 for a program that does little work
	Slowest *executor.Call // the call that took the longest; nil if none has run
}

// timing holds the measurements of an execution.
type timing struct {
	started     time.Time
	elapsed     time.Duration // until the end of the latest call
	longestCall time.Duration
	longestRead time.Duration
}

// finishCall records that a call of the program has returned.
func (x *execution) finishCall(c *executor.Call) {
	took := time.Since(x.started) - x.elapsed
	x.elapsed += took
	if took >= x.longestCall {
		x.longestCall = took
		x.program.Cost.Slowest = c
	}
}

// chargeTime adds a finished execution to its program's cost. It omits the longest read, in which a failover would fall.
func (x *execution) chargeTime() {
	x.round.timer.exclude(x.elapsed)
	if x.Steps >= costlySteps || x.Reads >= costlyReads {
		x.program.Cost.Time += x.elapsed - x.longestRead
	}
	x.program.isLong = x.Steps >= longSteps
	x.program.isCostly = x.program.isWide() || int64(x.Bytes)+x.Written >= costlyBytes
}

// transferTimer measures the time that a round spends outside its programs.
type transferTimer struct {
	created       time.Time
	executionTime time.Duration // of all programs
	hadOutage     bool
}

func (t *transferTimer) exclude(execution time.Duration) { t.executionTime += execution }

func (t *transferTimer) noteOutage(end time.Time) { t.hadOutage = t.hadOutage || end.After(t.created) }

// charge adds the time of the snapshot and the commit to the large programs of a batch. The others have waited
// even if the commit had a conflict or was rejected.
func (t *transferTimer) charge(b *batch) {
	for _, p := range b.programs[:b.executed] {
		if p.isCostly && !t.hadOutage {
			p.Cost.Time += time.Since(t.created) - t.executionTime
		}
	}
}

// chargedTxn is like [Engine.mergedTxn], but adds its time to the programs that write very many keys. They bypass the
// committer, but other writes wait for them on the primary.
func (c *Conn) chargedTxn(ctx context.Context, t *kv.Txn, programs []*Program) (*kv.TxnResult, error) {
	if !slices.ContainsFunc(programs, (*Program).hasManyKeys) || !t.Writes() {
		return c.engine.mergedTxn(ctx, c.client, t)
	}

	ctx, elapsed := c.startTimer(ctx)
	res, err := c.engine.txn(ctx, t) // It is too large to be merged.
	if err != nil && !resp.IsRejection(err) {
		return res, err
	}

	for _, p := range programs {
		if p.hasManyKeys() {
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
func (c *Conn) TakeCost() Cost {
	cost := Cost{Time: c.cost}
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
