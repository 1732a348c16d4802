package engine_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// usesLevel4 reports whether a node of feature level 3 would reject t.
func usesLevel4(t *kv.Txn) bool {
	return t.Reserve != kv.NoReserve ||
		slices.ContainsFunc(t.If, func(c kv.Cond) bool { return c.Target > kv.TargetDeadline }) ||
		slices.ContainsFunc(slices.Concat(t.Then, t.Else), func(op kv.Op) bool {
			return op.UnixDeadline || op.Deadline != 0 || op.Events() != "" || (op.Txn != nil && usesLevel4(op.Txn))
		})
}

func TestLevel_DecidesWhatRequestsContain(t *testing.T) {
	for _, level := range []protocol.FeatureLevel{0, protocol.LevelRedisWrites - 1, protocol.LevelRedisWrites} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			f.Map.SetLevel(level)
			var isUsed atomic.Bool
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				isUsed.CompareAndSwap(false, usesLevel4(t))
				return nil
			})

			c, subscriber := f.Connect(), f.Connect()
			require.Equal(f.T, "OK", c.Do(fmt.Sprint("SET a 1 NX PXAT ", time.Now().UnixMilli()+5000)))
			require.Equal(f.T, level == protocol.LevelRedisWrites, isUsed.Load(), "even in a proxy's first command")

			c.Run(`
				WATCH missing => OK
				RENAME a b => OK
				MULTI => OK
				RPUSH jobs x y => QUEUED
				EXEC => [2]
				PTTL b => 5000`)
			subscriber.Do("SUBSCRIBE news")
			require.Equal(f.T, `["unsubscribe" "news" 0]`, subscriber.Do("UNSUBSCRIBE"))

			limitToCurrentSize(f)
			require.Equal(f.T, `"x"`, c.Do("LMOVE jobs active LEFT RIGHT"), "the reserve works at every level")
			require.Equal(f.T, level == protocol.LevelRedisWrites, isUsed.Load())
		})
	}
}
