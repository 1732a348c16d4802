package redis

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy/redis/collection"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// startBlocked sends a command on a new connection, and gives it time to block.
func (p *testProxy) startBlocked(command string) *client {
	c := p.connect()
	c.send(command + "\r\n")
	time.Sleep(10 * time.Millisecond)
	return c
}

func TestBlocking_ServesWaitersInOrder(t *testing.T) {
	withFixture(t, func(f *fixture) {
		otherType := f.startBlocked("BZPOPMIN q 100")
		require.NoError(f.t, f.startBlocked("BLPOP q 0").conn.Close())
		var waiters []*client
		for range 50 {
			waiters = append(waiters, f.startBlocked("BLPOP other q 0"))
		}

		before := f.reads.Load()
		time.Sleep(time.Minute)
		f.addProxy(0).connect().do("RPUSH q 0 1 2")
		for i, c := range waiters[:3] {
			require.Equal(f.t, fmt.Sprintf(`["q" "%d"]`, i), c.read())
		}

		require.Equal(f.t, "nil", otherType.read())
		require.Less(f.t, f.reads.Load()-before, int64(8), "the other waiters must stay idle")
	})
}

func TestBlocking_EndsAtTimeoutOrInProgram(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c, start := f.connect(), time.Now()
		require.Equal(f.t, "OK; QUEUED; [nil]; nil", c.do("MULTI", "BLPOP q 0", "EXEC", `EVAL "return redis.call('blpop', 'q', 0)" 0`))
		require.Equal(f.t, "nil; PONG", c.do("BRPOP q 1.5", "PING"))
		require.InDelta(f.t, 1.5, time.Since(start).Seconds(), 0.01)

		time.Sleep(2 * watchLingerTime)
		f.server.waiters.mu.Lock()
		defer f.server.waiters.mu.Unlock()
		require.Empty(f.t, f.server.waiters.watches)
	})
}

func TestBlocking_WakesAllReadersOfStream(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("XADD s 1 a b")
		f.startBlocked("XREAD BLOCK 0 STREAMS s 9")
		reader := f.startBlocked("XREAD BLOCK 0 STREAMS s $")

		c.do("XADD s 2 c d")
		require.Equal(f.t, `[["s" [["2-0" ["c" "d"]]]]]`, reader.read())
	})
}

func TestBlocking_SurvivesFailedWatch(t *testing.T) {
	withFixture(t, func(f *fixture) {
		waiter := f.startBlocked("BLMOVE q active LEFT LEFT 5")
		f.maps[0].FailWatches(problem.Errorf(problem.Compacted, "compacted"))
		f.connect().do("RPUSH q job")
		require.Equal(f.t, `"job"`, waiter.read())
	})
}

func TestBlocking_LimitsWatchedKeys(t *testing.T) {
	withFixture(t, func(f *fixture) {
		args := []string{"BLPOP"}
		for i := range maxWatchedKeys {
			args = append(args, fmt.Sprint(i))
		}

		c := f.connect()
		require.Equal(f.t, "nil", c.call(append(args, "1")...))
		require.Equal(f.t, "-"+errTooManyWatches.Error(), c.call(append(args, "one more", "1")...))
	})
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
		withFixture(t, func(f *fixture) {
			c := f.connect()
			c.do(test.prepare, "EXPIRE k 100")

			// The pop commits after 9 ms, and its proxy learns that after 12.
			worker := f.addProxy(3 * time.Millisecond).startBlocked(strings.ReplaceAll(test.pop, ";", "\r\n"))
			require.NoError(f.t, worker.conn.Close())
			require.Contains(f.t, []string{"0; 0", "1; 1"}, c.do("EXISTS k", "LLEN k"))
			c.do(test.concurrent)

			time.Sleep(time.Second)
			require.Equal(f.t, test.want, c.do(strings.Split(test.read, ";")...), test.pop)
		})
	}
}

func TestPop_RepliesBeforeNextCommandWaits(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("RPUSH q job")
		p := f.addProxy(0)
		p.beforeNextCommit(func() { p.startOutage(5 * time.Second) }) // The pop itself commits.

		worker := p.connect()
		worker.send("BLPOP q 0\r\nLLEN q\r\n")
		require.NoError(f.t, worker.conn.SetReadDeadline(time.Now().Add(2*time.Second)))
		got := worker.read()
		require.NoError(f.t, worker.conn.Close())

		time.Sleep(time.Minute)
		require.Contains(f.t, []string{`["q" "job"] 0`, "closed 1"}, got+" "+c.do("LLEN q"))
	})
}

func TestPop_IsPutBackOnceThereIsSpace(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.maps[0].LimitBytes(300 << 10)
		c, large := f.connect(), strings.Repeat("x", 200<<10)
		require.Equal(f.t, "1", c.call("RPUSH", "q", large))

		worker := f.addProxy(3 * time.Millisecond).startBlocked("LPOP q")
		time.Sleep(6 * time.Millisecond) // It also reads a page.
		require.NoError(f.t, worker.conn.Close())
		require.Equal(f.t, "1", c.call("RPUSH", "q", large))
		time.Sleep(time.Second)
		c.do("RPOP q")

		time.Sleep(5 * time.Second)
		require.Equal(f.t, "1", c.do("LLEN q"), "two were pushed, and one was delivered")
	})
}

// truncatingService responds to writes as the deduplication cache does after a failover.
type truncatingService struct{ kv.Service }

func (s truncatingService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := s.Service.Txn(ctx, t)
	if err == nil && t.Writes() && res.Outcome.Size() > 1<<20 {
		res.Outcome = kv.Outcome{Succeeded: res.Succeeded, Truncated: true}
	}
	return res, err
}

func TestPop_DoesNotShareHugeCommit(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, func(f *fixture) {
		f.server.Geometry = collection.TinyGeometry
		c := f.connect()
		c.fill("RPUSH", "log", 18_000)
		c.do("RPUSH q job")

		f.testProxy.Service = truncatingService{f.testProxy.Service}
		got, _, _ := strings.Cut(c.do("LPOP q", "LTRIM log 0 99"), "; ")
		require.True(f.t, got == `"job"` || c.do("LLEN q") == "1", got)
	})
}

func TestPop_IsPutBackBehindOneThatNeverFits(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("RPUSH small job", "SADD large job")

		// The map has no space for the set, which is put back first. Slow rejections keep the attempts few.
		p := f.addProxy(3 * time.Millisecond)
		p.intercept = func(_ context.Context, t *kv.Txn) error {
			if t.Writes() && p.commits.Load() > 1 && strings.Contains(string(kv.AppendTxn(nil, t)), "large") {
				time.Sleep(5 * time.Second)
				return problem.Errorf(problem.OutOfMemory, "full")
			}
			return nil
		}
		require.NoError(f.t, p.startBlocked("LPOP small\r\nSPOP large").conn.Close())
		require.Equal(f.t, "0", c.do("LLEN small"))

		time.Sleep(2 * maxDeliveryTime)
		require.Equal(f.t, "1; 0", c.do("LLEN small", "SCARD large"))
	})
}
