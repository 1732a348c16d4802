package rounds_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func hasPatch(txn *kv.Txn) bool {
	return slices.ContainsFunc(txn.Then, func(op kv.Op) bool { return op.Patch() != nil || (op.Txn != nil && hasPatch(op.Txn)) })
}

func TestCommit_SendsPatches(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Fill("ZADD", "z", 5000)

		var sent, whole int
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			if txn.Writes() {
				sent += len(kv.AppendTxn(nil, txn))
				whole += txn.Size()
			}
			return nil
		})
		require.Equal(f.T, "0", c.Call("ZADD", "z", "1000.5", redistest.Numbered(3000)))
		require.Less(f.T, sent, whole/5)
		require.Equal(f.T, "1001", f.AddProxy(0).Connect().Call("ZRANK", "z", redistest.Numbered(3000)))
	})
}

func TestCommit_SendsWholeValuesAfterRejectedPatch(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Call("SET", "s", strings.Repeat("x", 1000))

		rejected := 0
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			if !hasPatch(txn) {
				return nil
			}
			rejected++
			return problem.Errorf(problem.BadRequest, "patch does not fit")
		})
		require.Equal(f.T, "1001", c.Call("APPEND", "s", "y"))
		require.Equal(f.T, 2, rejected) // once more when it runs alone
	})
}

// A blind write does not validate the key, which may have changed since it was read.
func TestCommit_DoesNotPatchBlindWrites(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		value := strings.Repeat("x", 1000)
		c.Call("SET", "s", value)

		sentPatch := false
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			sentPatch = sentPatch || hasPatch(txn)
			return nil
		})
		require.Equal(f.T, "OK", c.Call("EVAL", fmt.Sprintf("return redis.call('set', KEYS[1], '%sy')", value), "1", "s"))
		require.False(f.T, sentPatch)
	})
}
