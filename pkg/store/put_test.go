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

	second := execute(t, m, &kv.Txn{If: []kv.Cond{kv.Exists("n")}, Then: []kv.Op{op}})
	require.Equal(t, kv.OpResult{Number: 2}, second.Outcome.Op(0))
	require.Empty(t, second.Granted)
	require.Empty(t, second.Locks)
	require.Equal(t, first.Granted[0].ID, byKey(&m.state)["n"].Lease)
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

// The first touch attaches a lease, and the second only grants it again.
func TestTouch_RewritesKeyAtMostOnce(t *testing.T) {
	m := NewMap()
	write(t, m, put("k", "the value"))

	for _, reused := range []bool{false, true} {
		eval, record, err := m.Execute(newTxn(touch("k")), at(1, m.position.Seq+1), 0, nil)
		require.NoError(t, err)
		require.True(t, eval.Recorded && eval.Wrote())
		require.NotContains(t, string(record), "the value")

		entry := byKey(&m.state)["k"]
		require.Equal(t, []Grant{{entry.Lease, time.Hour, reused}}, eval.Granted)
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
	write(t, m, touches...) // Only the last key is still rewritten.
}

// A new TTL must not affect other keys, the holder of an explicit lease, or a lease that predates a forced failover.
func TestLease_IsReusedOnlyIfPrivate(t *testing.T) {
	for _, op := range []kv.Op{touch("k"), {Kind: kv.OpPut, Key: "k", TTL: time.Hour}} {
		for _, kind := range []string{"private", "shared", "shared by the transaction", "explicit", "non-renewable"} {
			m := NewMap()
			write(t, m, putWithTTL("k"))
			attach := kv.Op{Kind: kv.OpPut, Key: "other", Lease: byKey(&m.state)["k"].Lease}

			ops := []kv.Op{op}
			switch kind {
			case "shared":
				write(t, m, attach)
			case "shared by the transaction":
				ops = append(ops, kv.Op{Kind: kv.OpTxn, Txn: newTxn(attach)})
			case "explicit":
				write(t, m, grant(7))
				write(t, m, kv.Op{Kind: kv.OpPut, Key: "k", Lease: 7})
			case "non-renewable":
				require.NoError(t, m.ApplyEpochStart(at(2, m.position.Seq+1), AppendFork(nil, kv.Empty)))
			}

			before := byKey(&m.state)["k"].Lease
			write(t, m, ops...)
			after := byKey(&m.state)["k"].Lease
			require.Equal(t, kind == "private", before == after, kind)
			require.Equal(t, LeaseTime{TTL: time.Hour}, m.LeaseTime(after), kind)
		}
	}
}
