package rounds_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/fakemap"
)

// stoppedReplica serves the reads that allow a read lease from a map that no longer changes.
type stoppedReplica struct {
	kv.Service
	stale kv.Service
}

func (s stoppedReplica) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if t.AllowReadLease {
		return s.stale.Txn(ctx, t)
	}
	return s.Service.Txn(ctx, t)
}

func TestReadLease_AffectsOnlyReads(t *testing.T) {
	for isStrict, want := range map[bool]string{false: "nil 0 0", true: `"1" 1 4`} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Connect().Do("SET a 1", "SADD set a", "RPUSH q job", "SET k:0 5")
			f.Configure(func(o *redistest.Options) { o.Engine.StrictReads = isStrict })
			f.SetBackend(stoppedReplica{f.Map, fakemap.New("app2")})

			c := f.Connect()
			require.Equal(f.T, want, c.Do("GET a")+" "+c.Do("SCARD set")+" "+c.Do("DBSIZE"))
			c.Run(`
				SREM set a => 1
				BLPOP q 1 => ["q" "job"]
				EVAL "if redis.call('get', KEYS[1]) then return redis.call('del', KEYS[1]) end" 1 a => 1`)
			require.Equal(f.T, "5", c.Call("EVAL", drainScript, "0", "1"))
		})
	}
}

func TestReadLease_CannotStarveWriterWithoutEffect(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(executor.PutOp("hot", "", 0))
			return nil
		})
		require.Equal(f.T, "0", f.Connect().Do("PERSIST hot"))
		require.EqualValues(f.T, 3, f.Reads.Load(), "a snapshot, its validation and a snapshot without a lease")
	})
}

func TestCollectionRead_DoesNotWaitForCommit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() { time.Sleep(time.Second) })
		write := f.Connect().DoAsync("HSET h f v")
		synctest.Wait()

		require.Equal(f.T, "[]", f.Connect().Do("HGETALL h"))
		require.Equal(f.T, "1", <-write)
	})
}
