package server_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestSubscribe_IsCountedEverywhereOnReply(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		local, distant := f.Connect(), f.AddProxy(20*time.Millisecond).Connect()
		f.Connect().Do("SUBSCRIBE news", "PSUBSCRIBE n*")

		distant.Run(`SUBSCRIBE news => ["subscribe" "news" 1]`)
		local.Run(`PUBSUB NUMSUB news other => ["news" 2 "other" 0]`)

		distant.Run(`
			SSUBSCRIBE news => ["ssubscribe" "news" 1]
			PSUBSCRIBE n* => ["psubscribe" "n*" 2]`)
		local.Run(`
			PUBSUB NUMPAT => 1
			PUBSUB CHANNELS => ["news"]
			PUBSUB SHARDCHANNELS n* => ["news"]
			PUBSUB SHARDNUMSUB news => ["news" 1]
			SPUBLISH news a => 1
			PUBLISH news b => 4`)
		require.Equal(f.T, "2", local.Call("EVAL", "return redis.call('PUBLISH', 'night', 'c')", "0"))
		require.Equal(f.T, `["smessage" "news" "a"]`, distant.Read())
		require.Equal(f.T, `["message" "news" "b"]`, distant.Read())

		require.NoError(f.T, distant.Conn.Close())
		time.Sleep(time.Second)
		local.Run(`PUBLISH news d => 2`)
	})
}

func TestSubscribe_RewritesOnlyOneBucket(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		const count = 10_000
		var written atomic.Int64
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			written.Add(int64(txn.Size()))
			return nil
		})

		args := []string{"SUBSCRIBE"}
		for i := range count {
			args = append(args, fmt.Sprintf("socket.io#/#room-%020d", i))
		}
		subscriber, other := f.Connect(), f.AddProxy(0)
		subscriber.Call(args...)
		for range count - 1 {
			subscriber.Read()
		}
		reader := other.Connect()
		require.Equal(f.T, count, strings.Count(reader.Do("PUBSUB CHANNELS"), "room"))

		written.Store(0)
		other.BytesRead.Store(0)
		subscriber.Do("SUBSCRIBE more")
		reader.Run(`PUBLISH more x => 1`)
		require.Less(f.T, written.Load(), int64(8<<10))
		require.Less(f.T, other.BytesRead.Load(), int64(40<<10))

		// Without a change, counting takes no request beyond the snapshot.
		other.Reads.Store(0)
		reader.Run(`PUBLISH more x => 1`)
		require.EqualValues(f.T, 1, other.Reads.Load())
	})
}

func TestRecorder_WritesOnlyLastingChanges(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		unnamed, brief := f.Connect(), f.Connect()
		unnamed.Do("GET k", "PUBSUB NUMPAT", "CLIENT LIST")
		brief.Do("CLIENT SETNAME page", "QUIT")
		time.Sleep(time.Minute)
		require.Zero(f.T, f.Commits.Load())

		worker, reader := f.Connect(), f.AddProxy(0).Connect()
		worker.Do("SELECT 3", "CLIENT SETNAME worker")
		time.Sleep(2 * time.Second)
		require.Contains(f.T, reader.Do("CLIENT LIST"), "name=worker age=2 idle=0 flags=N db=3")
		require.NotContains(f.T, reader.Do("CLIENT LIST TYPE pubsub"), "worker")

		f.Commits.Store(0)
		for range 30 {
			worker.Do("BLPOP jobs 1", "GET k")
			f.Map.Advance(time.Second)
		}
		require.Zero(f.T, f.Commits.Load())
		require.Contains(f.T, reader.Do("CLIENT LIST"), "worker")

		f.Server.Shutdown(f.T.Context())
		require.NotContains(f.T, reader.Do("CLIENT LIST"), "worker")
	})
}

func TestRecorder_RestoresVanishedRecords(t *testing.T) {
	faults := map[string]func(*redistest.Fixture){
		"expired": func(f *redistest.Fixture) { f.Map.Advance(time.Minute) },
		"deleted": func(f *redistest.Fixture) { f.Write(kv.Op{Kind: kv.OpDelete, End: kv.NoEnd}) },
	}
	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Configure(func(o *redistest.Options) { o.Server.MayFlushDefault = true })
				f.AddProxy(0).Connect().Do("SUBSCRIBE news")
				reader := f.Connect()
				require.Equal(f.T, `OK; OK; ["news" 1]`, reader.Do("FLUSHALL", "FLUSHDB", "PUBSUB NUMSUB news"))

				fault(f)
				reader.Run(`PUBSUB NUMSUB news => ["news" 0]`)
				time.Sleep(3 * time.Second)
				reader.Run(`PUBSUB NUMSUB news => ["news" 1]`)
			})
		})
	}
}

func TestSubscribe_WorksWithoutWrites(t *testing.T) {
	for _, code := range []problem.Code{problem.Forbidden, problem.OutOfMemory} {
		redistest.Run(t, func(f *redistest.Fixture) {
			cured := time.Now().Add(10 * time.Second)
			f.Intercept(func(_ context.Context, txn *kv.Txn) error {
				if txn.Writes() && time.Now().Before(cured) {
					return problem.Errorf(code, "rejected")
				}
				return nil
			})

			subscriber, publisher := f.Connect(), f.AddProxy(0).Connect()
			subscriber.Do("SUBSCRIBE news", "SUBSCRIBE more")
			publisher.Run(`PUBLISH news a => 0`)
			require.Equal(f.T, `["message" "news" "a"]`, subscriber.Read())

			time.Sleep(61 * time.Second)
			publisher.Run(`PUBLISH news b => 1`)
		})
	}
}

// No probe has failed yet at the start of an outage.
func TestClientList_WaitsOnlyForFailover(t *testing.T) {
	const limit = 3 * time.Second

	for _, outage := range []time.Duration{limit - time.Millisecond, limit + time.Millisecond, time.Minute} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.AddProxy(0).Connect().Do("CLIENT SETNAME worker")
			time.Sleep(2 * time.Second)

			start := time.Now()
			f.StartOutage(outage)
			require.Equal(f.T, outage < limit, strings.Contains(f.Connect().Do("CLIENT LIST"), "worker"))
			require.Equal(f.T, min(outage, limit), time.Since(start).Round(time.Millisecond))
		})
	}
}
