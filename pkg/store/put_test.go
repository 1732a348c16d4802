package store

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func increment(key, delta string) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, Value: delta, Increment: true}
}

func touch(key string) kv.Op {
	return kv.Op{Kind: kv.OpPut, Key: key, TTL: time.Hour, KeepValue: true, Prev: true}
}

func TestIncrement_ChecksValueAndSum(t *testing.T) {
	for _, tc := range []struct{ value, delta, sum string }{
		{"9223372036854775806", "1", "9223372036854775807"},
		{"9223372036854775807", "1", ""},
		{"0", "-9223372036854775808", "-9223372036854775808"},
		{"-1", "-9223372036854775808", ""},
		{"9223372036854775808", "-1", ""},
		{"5", "0", "5"},
		{"x", "1", ""},
		{"", "1", ""},
		{"1\n", "1", ""},
	} {
		m := NewMap()
		write(t, m, put("n", tc.value))
		before := contents(&m.state)

		eval := execute(t, m, newTxn(put("other", ""), increment("n", tc.delta)))
		if tc.sum == "" {
			require.Equal(t, problem.BadRequest, problem.CodeOf(eval.Err), tc)
			require.Equal(t, before, contents(&m.state), tc)
			continue
		}
		require.Equal(t, tc.sum, fmt.Sprint(eval.Outcome.Op(1).Number))
		require.Equal(t, tc.sum, byKey(&m.state)["n"].Value)
	}
}

func TestIncrement_SetsTTLOnlyOnCreation(t *testing.T) {
	m := NewMap()
	op := increment("n", "1")
	op.TTL = time.Minute
	first := execute(t, m, newTxn(op))
	require.Equal(t, kv.OpResult{Number: 1}, first.Outcome.Op(0))

	op.TTL = time.Hour
	second := execute(t, m, &kv.Txn{If: []kv.Cond{kv.Exists("n")}, Then: []kv.Op{op}})
	require.Equal(t, kv.OpResult{Number: 2}, second.Outcome.Op(0))
	require.Equal(t, deadlineAfter(m.ExpiryClock(), time.Minute), m.NextDeadline())
}

func TestIncrement_RetryReturnsOriginalSum(t *testing.T) {
	for _, cachedBytes := range []int64{0, MaxTotalDedupBytes} {
		m := NewMap()
		m.dedup.resultCosts.total = outcomeFactor * cachedBytes
		txn := withID(kv.ID{Key: "once"}, newTxn(increment("n", "-5")))
		execute(t, m, txn)
		write(t, m, increment("n", "100"))

		retry := execute(t, reload(t, m), txn)
		require.True(t, retry.Duplicate)
		require.EqualValues(t, -5, retry.Outcome.Op(0).Number)

		reused := execute(t, m, withID(txn.ID, newTxn(put("n", "-5"))))
		require.Equal(t, problem.IDReused, problem.CodeOf(reused.Err))
	}
}

// The first touch adds a deadline, and the second only moves it.
func TestTouch_RewritesKeyAtMostOnce(t *testing.T) {
	m := NewMap()
	write(t, m, put("k", "the value"), putWithTTL("announces the clock"))

	for range 2 {
		eval, record, err := m.Execute(newTxn(touch("k")), at(1, m.position.Seq+1), 0, nil)
		require.NoError(t, err)
		require.True(t, eval.Recorded && eval.Wrote())
		require.NotContains(t, string(record), "the value")

		entry := byKey(&m.state)["k"]
		require.Equal(t, kv.DeadlineLease, entry.Lease)
		require.Equal(t, kv.OpResult{Entries: []*kv.Entry{&entry}}, eval.Outcome.Op(0))
		require.Equal(t, kv.Revision(3), m.Revision())
		require.Equal(t, []*kv.Entry{&entry}, changedAfter(m, 2))
	}
}

func TestTouch_BoundsRewrittenValues(t *testing.T) {
	m := NewMap()
	var touches []kv.Op
	for i, size := range append(slices.Repeat([]int{kv.MaxTxn / 8}, 8), 1) {
		write(t, m, put(fmt.Sprint(i), strings.Repeat("v", size)))
		touches = append(touches, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), TTL: time.Hour, KeepValue: true})
	}

	require.Equal(t, problem.TooLarge, problem.CodeOf(execute(t, m, newTxn(touches...)).Err))
	write(t, m, touches[:8]...)
}
