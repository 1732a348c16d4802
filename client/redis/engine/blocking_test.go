package engine_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

func TestBlocking_ServesWaitersInOrder(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		otherType := f.Proxy.StartBlocked("BZPOPMIN q 100")
		require.NoError(f.T, f.Proxy.StartBlocked("BLPOP q 0").Conn.Close())
		var waiters []*redistest.Client
		for range 50 {
			waiters = append(waiters, f.Proxy.StartBlocked("BLPOP other q 0"))
		}

		before := f.Reads.Load()
		time.Sleep(time.Minute)
		f.AddProxy(0).Connect().Do("RPUSH q 0 1 2")
		for i, c := range waiters[:3] {
			require.Equal(f.T, fmt.Sprintf(`["q" "%d"]`, i), c.Read())
		}

		require.Equal(f.T, "nil", otherType.Read())
		require.Less(f.T, f.Reads.Load()-before, int64(8), "the other waiters must stay idle")
	})
}

func TestBlocking_EndsAtTimeoutOrInProgram(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, start := f.Connect(), time.Now()
		require.Equal(f.T, "OK; QUEUED; [nil]; nil", c.Do("MULTI", "BLPOP q 0", "EXEC", `EVAL "return redis.call('blpop', 'q', 0)" 0`))
		require.Equal(f.T, "nil; PONG", c.Do("BRPOP q 1.5", "PING"))
		require.InDelta(f.T, 1.5, time.Since(start).Seconds(), 0.01)

		time.Sleep(2 * engine.WatchLingerTime)
		require.Empty(f.T, f.Engine.WatchedKeys())
	})
}

func TestBlocking_WakesAllReadersOfStream(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("XADD s 1 a b")
		f.Proxy.StartBlocked("XREAD BLOCK 0 STREAMS s 9")
		reader := f.Proxy.StartBlocked("XREAD BLOCK 0 STREAMS s $")

		c.Do("XADD s 2 c d")
		require.Equal(f.T, `[["s" [["2-0" ["c" "d"]]]]]`, reader.Read())
	})
}

func TestBlocking_SurvivesFailedWatch(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		waiter := f.Proxy.StartBlocked("BLMOVE q active LEFT LEFT 5")
		f.Map.FailWatches(problem.Errorf(problem.Compacted, "compacted"))
		f.Connect().Do("RPUSH q job")
		require.Equal(f.T, `"job"`, waiter.Read())
	})
}

func TestBlocking_LimitsWatchedKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		args := []string{"BLPOP"}
		for i := range engine.MaxWatchedKeys {
			args = append(args, fmt.Sprint(i))
		}

		c := f.Connect()
		require.Equal(f.T, "nil", c.Call(append(args, "1")...))
		require.Equal(f.T, "-"+engine.ErrTooManyWatches.Error(), c.Call(append(args, "one more", "1")...))
	})
}

// addLaggingProxy returns a proxy whose pop commits after 9 ms, just before [redistest.Proxy.StartBlocked] returns. It learns that later.
func addLaggingProxy(f *redistest.Fixture) *redistest.Proxy {
	if f.Primary != nil {
		return f.AddProxy(9 * time.Millisecond)
	}
	return f.AddProxy(3 * time.Millisecond) // It reads first.
}

func TestPop_IsPutBackIfClientHasLeft(t *testing.T) {
	for _, test := range []struct{ prepare, pop, concurrent, read, want string }{
		{"RPUSH k a b c", "LPOP k;LPOP k 2", "PING", "LRANGE k 0 -1;TTL k", `["a" "b" "c"]; 99`},
		{"RPUSH k a b", "BRPOP k 0", "LPUSH k c", "LRANGE k 0 -1", `["c" "a" "b"]`},
		{"SADD k a", "SPOP k", "PING", "SMEMBERS k", `["a"]`},
		{"ZADD k 1 a 2 b", "ZPOPMIN k 2", "ZADD k 5 a", "ZRANGE k 0 -1 WITHSCORES", `["b" "2" "a" "5"]`},
		{"RPUSH k a", "MULTI;LPOP k;EXEC", "PING", "LLEN k", "0"},
		{"RPUSH k a", "RPOPLPUSH k active", "PING", "LLEN k;LLEN active", "0; 1"},
	} {
		redistest.RunUnmixed(t, func(f *redistest.Fixture) {
			c := f.Connect()
			c.Do(test.prepare, "EXPIRE k 100")

			worker := addLaggingProxy(f).StartBlocked(strings.ReplaceAll(test.pop, ";", "\r\n"))
			require.NoError(f.T, worker.Conn.Close())
			require.Contains(f.T, []string{"0; 0", "1; 1"}, c.Do("EXISTS k", "LLEN k"))
			c.Do(test.concurrent)

			time.Sleep(time.Second)
			require.Equal(f.T, test.want, c.Do(strings.Split(test.read, ";")...), test.pop)
		})
	}
}

func TestPutBack_RestoresKeyExactly(t *testing.T) {
	const (
		readList   = "LRANGE k 0 -1"
		readScores = "ZRANGE k 0 -1 WITHSCORES"
	)
	large := strings.Repeat("x", collection.MaxElement+1)

	for name, test := range map[string]struct{ prepare, pop, read, events string }{
		"tail":          {"RPUSH k a b c d", "RPOP k 3", readList, "rpop rpush"},
		"second key":    {"RPUSH k a b", "LMPOP 2 missing k LEFT COUNT 2", readList, "lpop del lpush"},
		"large element": {"RPUSH k a " + large, "RPOP k", readList, "rpop rpush"},
		"no element":    {"RPUSH k a", "LPOP k 0", readList, ""},
		"set":           {"SADD k a", "SPOP k", "SMEMBERS k", "spop del sadd"},
		"scores":        {"ZADD k -inf a 5e-324 NX 0.1 c 1e300 d inf e", "ZPOPMAX k 5", readScores, "zpopmax del zadd"},
		"large member":  {"ZADD k 1 " + large + " 2 b", "ZPOPMIN k", readScores, "zpopmin zadd"},
		"no member":     {"ZADD k 1 a", "ZPOPMIN k 0", readScores, ""},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				events, c := listenToEvents(f), f.Connect()
				c.Do("SELECT 3")
				c.Call(strings.Fields(test.prepare)...)
				c.Do("CONFIG SET notify-keyspace-events EA")
				want := c.Do(test.read)

				// The worker leaves while the pop's read is on its way back.
				proxy := f.AddProxy(3 * time.Millisecond)
				worker := proxy.Connect()
				worker.Do("SELECT 3")
				worker.Send(test.pop + "\r\n")
				time.Sleep(5 * time.Millisecond)
				require.NoError(f.T, worker.Conn.Close())
				time.Sleep(time.Second)

				require.Equal(f.T, want, c.Do(test.read))
				require.Equal(f.T, test.events, strings.NewReplacer("event@3:", "", " k", "", ",", "").Replace(events()))
				require.NotContains(f.T, proxy.Log(), "failed to put back")
			})
		})
	}
}

// halfClosedConn is the connection of a client that has sent its input and shut down its side, but still reads.
type halfClosedConn struct {
	net.Conn
	input io.Reader
}

func (c halfClosedConn) Read(p []byte) (int, error) { return c.input.Read(p) }

func TestPop_IsNotDeliveredIfPutBack(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("RPUSH q job")

		near, far := net.Pipe()
		worker := halfClosedConn{far, strings.NewReader("LPOP q\r\n")}
		go f.Server.ServeConn(access.WithPeer(f.T.Context(), access.Peer{}), worker, func(context.Context) error { return nil })

		reply, err := io.ReadAll(near)
		require.NoError(f.T, err)
		require.Regexp(f.T, "^-.*put back", string(reply))
		require.Equal(f.T, "1", c.Do("LLEN q"))
	})
}

func TestPop_RepliesBeforeNextCommandWaits(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("RPUSH q job")
		p := f.AddProxy(0)
		p.BeforeNextCommit(func() { p.StartOutage(5 * time.Second) }) // The pop itself commits.

		worker := p.Connect()
		worker.Send("BLPOP q 0\r\nLLEN q\r\n")
		require.NoError(f.T, worker.Conn.SetReadDeadline(time.Now().Add(2*time.Second)))
		got := worker.Read()
		require.NoError(f.T, worker.Conn.Close())

		time.Sleep(time.Minute)
		require.Contains(f.T, []string{`["q" "job"] 0`, "closed 1"}, got+" "+c.Do("LLEN q"))
	})
}

func TestPop_IsPutBackOnceThereIsSpace(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(300 << 10)
		c, large := f.Connect(), strings.Repeat("x", 200<<10)
		require.Equal(f.T, "1", c.Call("RPUSH", "q", large))

		worker := addLaggingProxy(f).StartBlocked("LPOP q")
		time.Sleep(6 * time.Millisecond) // In the proxy, it also reads a page.
		require.NoError(f.T, worker.Conn.Close())
		require.Equal(f.T, "1", c.Call("RPUSH", "q", large))
		time.Sleep(time.Second)
		c.Do("RPOP q")

		time.Sleep(5 * time.Second)
		require.Equal(f.T, "1", c.Do("LLEN q"), "two were pushed, and one was delivered")
	})
}

func TestPop_DoesNotShareHugeCommit(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Engine.Geometry = collection.TinyGeometry })
		c := f.Connect()
		c.Fill("RPUSH", "log", 18_000)
		c.Do("RPUSH q job")

		f.SetBackend(redistest.TruncatingService{Service: f.Map})
		got, _, _ := strings.Cut(c.Do("LPOP q", "LTRIM log 0 99"), "; ")
		require.True(f.T, got == `"job"` || c.Do("LLEN q") == "1", got)
	})
}

func TestPop_IsPutBackBehindOneThatNeverFits(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("RPUSH small job", "SADD large job")

		// The map has no space for the set, which is put back first. Slow rejections keep the attempts few.
		p := addLaggingProxy(f)
		p.Intercept(func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && !t.IsCall() && p.Commits.Load() > 1 && strings.Contains(string(kv.AppendTxn(nil, t)), "large") {
				time.Sleep(5 * time.Second)
				return problem.Errorf(problem.OutOfMemory, "full")
			}
			return nil
		})
		require.NoError(f.T, p.StartBlocked("LPOP small\r\nSPOP large").Conn.Close())
		require.Equal(f.T, "0", c.Do("LLEN small"))

		time.Sleep(2 * engine.MaxDeliveryTime)
		require.Equal(f.T, "1; 0", c.Do("LLEN small", "SCARD large"))
	})
}

func TestBlocking_StopsWatchingQueueWithBacklog(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("BLPOP q 0.01")
		for pushes := 1; pushes <= engine.MaxUnawaitedChanges+1; pushes++ {
			c.Do("RPUSH q job")
			time.Sleep(10 * time.Millisecond)
			require.Equal(f.T, pushes <= engine.MaxUnawaitedChanges, f.Engine.WatchedKeys() == 1, pushes)
		}

		c.Do("DEL q")
		worker := f.Proxy.StartBlocked("BLPOP q 0")
		c.Do("RPUSH q last")
		require.Equal(f.T, `["q" "last"]`, worker.Read())
	})
}
