package rounds_test

import (
	"context"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/transport/routing"
)

var errOutcomeUnknown = problem.Errorf(problem.OutcomeUnknown, "no response")

func TestCommit_IsNotRepeatedIfOutcomeIsUnknown(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		var isApplied atomic.Bool
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if !t.Writes() || isApplied.Swap(true) {
				return nil
			}
			f.Write(t.Then...)
			return errOutcomeUnknown
		})

		c := f.Connect()
		require.Regexp(f.T, "^-", c.Do("RPUSH q job"))
		require.Equal(f.T, "1", c.Do("LLEN q"))
	})
}

// The commit is lost in a long outage. As in package routing, only a withdrawable write learns that it was not applied.
func TestCommit_OutlastsOutage(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var writes atomic.Int64
		f.Intercept(func(ctx context.Context, t *kv.Txn) error {
			if !t.Writes() || writes.Add(1) > 1 {
				return nil
			}

			time.Sleep(2 * redistest.Timeout)
			if routing.WantedFuncFromContext(ctx) == nil {
				return errOutcomeUnknown
			}
			return routing.ErrWithdrawn
		})
		require.Equal(f.T, "1", f.Connect().Do("RPUSH q job"))
	})
}

// The reader needs no validation of its own, but it has seen a write that then has a conflict.
func TestCommit_PrecedesReplyOfDependentReader(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("a", "100", 0)) })
		require.Equal(f.T, []string{"101", "3"}, inOneRound(f, redistest.IncrementScript("a"), strlenScript+"a"))
	})
}

// The two keys are always equal, but a script that cannot write reads them at different times.
func TestCommit_ValidatesLateReadsOfReader(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			n := strconv.FormatInt(f.Reads.Load(), 10)
			f.Write(executor.PutOp("a", n, 0), executor.PutOp("b", n, 0))
			return nil
		})
		require.Equal(f.T, "0", f.Connect().Do(`EVAL_RO "return redis.call('get', 'a') - redis.call('get', 'b')" 1 a`))
	})
}
