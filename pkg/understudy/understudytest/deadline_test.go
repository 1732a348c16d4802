package understudytest_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

func TestDeadline_RunsThroughFaults(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c := cluster.Client()
		_, err := c.Put(t.Context(), "token", nil, understudy.TTL(time.Minute), understudy.IfAbsent())
		require.NoError(t, err)
		deadline := time.Now().Add(time.Minute)

		cluster.Failover()
		cluster.Hang()
		time.Sleep(30 * time.Second)
		cluster.Resume()

		time.Sleep(time.Until(deadline) - 5*time.Millisecond)
		remaining, _, err := c.TTL(t.Context(), "token")
		require.NoError(t, err)
		require.InDelta(t, 5*time.Millisecond, remaining, float64(time.Millisecond))

		time.Sleep(7 * time.Millisecond)
		_, err = c.Get(t.Context(), "token")
		require.ErrorIs(t, err, understudy.ErrNotFound)
	})
}

// A cached response is of unknown age, so it is returned only if every key that it gave a TTL has existed since. The
// keys are checked 500 at a time.
func TestDeadline_ChecksEveryKeyOfLateResponse(t *testing.T) {
	for _, keys := range []int{999, 1000, 1001} {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.NewCluster(t).Client()
			puts := &kv.Txn{}
			for i := range keys {
				puts.Then = append(puts.Then, understudy.PutFor(fmt.Sprint(i), nil, time.Hour))
			}
			acquire := func() error {
				txn := understudy.If(understudy.Absent("0")).Then(kv.Op{Kind: kv.OpTxn, Txn: puts})
				_, err := c.Txn(t.Context(), txn, understudy.IdempotencyKey("once"))
				return err
			}
			require.NoError(t, acquire())

			last := fmt.Sprint(keys - 1)
			_, err := c.Put(t.Context(), last, nil, understudy.TTL(time.Second))
			require.NoError(t, err)
			require.NoError(t, acquire(), "an overwrite does not interrupt the key")

			time.Sleep(2 * time.Second)
			require.Equal(t, problem.LeaseNotFound, problem.CodeOf(acquire()), "the key has expired")

			_, err = c.Put(t.Context(), last, nil, understudy.TTL(time.Hour))
			require.NoError(t, err)
			require.Equal(t, problem.LeaseNotFound, problem.CodeOf(acquire()), "another client holds the key")
		})
	}
}

// The check names each key twice, so it is larger than the write.
func TestDeadline_ChecksLongKeysOfLateResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.NewCluster(t).Client()
		var puts []kv.Op
		for i := range 520 {
			puts = append(puts, understudy.PutFor(fmt.Sprintf("%0*d", kv.MaxKey, i), nil, time.Hour))
		}

		for range 2 {
			_, err := c.Txn(t.Context(), understudy.If(understudy.Absent("a")).Then(puts...), understudy.IdempotencyKey("once"))
			require.NoError(t, err)
		}
	})
}

// Touches have no revision, so only a condition on the deadline detects a concurrent one.
func TestDeadline_CanBeComparedAndSwapped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.NewCluster(t).Client()
		run := func(txn kv.Txn) *kv.TxnResult {
			res, err := c.Txn(t.Context(), txn)
			require.NoError(t, err)
			return res
		}
		run(kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", TTL: 1500 * time.Millisecond, Precise: true}}})

		read := run(kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "k", Precise: true}}}).Op(0).Expiry
		require.Equal(t, 1500*time.Millisecond, read.Remaining())

		extend := kv.Txn{
			If:   []kv.Cond{{Key: "k", Target: kv.TargetDeadline, Numbers: []uint64{uint64(read.Deadline)}}},
			Then: []kv.Op{{Kind: kv.OpPut, Key: "k", KeepValue: true, TTL: read.Remaining() + time.Second, Precise: true}},
		}
		require.True(t, run(extend).Succeeded)
		require.False(t, run(extend).Succeeded)
	})
}
