package rounds_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/testkit/testsize"
)

func connectToCache(f *redistest.Fixture, bytes int) *redistest.Client {
	f.Write(kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(1), Value: fmt.Sprint(bytes)})
	c := f.Connect()
	c.Run("SELECT 1 => OK")
	return c
}

// slowPages makes each request for several pages take that long, and counts the bytes that p sends.
func slowPages(p *redistest.Proxy, delay time.Duration) (sent *atomic.Int64) {
	sent = new(atomic.Int64)
	p.Intercept(func(_ context.Context, t *kv.Txn) error {
		sent.Add(int64(t.Size()))
		if len(t.Then) > 1 && t.Then[1].Kind != kv.OpDelete && strings.Contains(t.Then[1].Key, "/page/") {
			time.Sleep(delay)
		}
		return nil
	})
	return sent
}

func TestLargeValues_BehaveLikeSmallOnes(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		value := redistest.Blob(kv.MaxValue + 1)
		f.Connect().RunWith(value, `
			SET s @ EX 100 => OK
			HSET h data @ n 1 => 2
			RPUSH l a @ => 2
			XADD x 1-1 f @ => "1-1"
			SADD set @ => -LIMIT element is too large...
			HSET h @ v => -LIMIT element is too large...`)

		c := f.AddProxy(0).Connect()
		require.Equal(t, "nil; @; 1", strings.ReplaceAll(c.Do("GET none", "GET s", "EXISTS s"), `"`+value+`"`, "@"))
		c.RunWith(value, `
			MGET s h s => [@ nil @]
			TYPE s => string
			STRLEN s => 1572865
			INCR s => -ERR value is not an integer...
			LPUSH s a => -WRONGTYPE...
			SETBIT s 12582912 1 => -LIMIT...
			RENAME s t => OK
			SET t @ KEEPTTL GET => @
			APPEND t end => 1572868
			GETRANGE t -3 -1 => "end"
			TTL t => 100
			SET t @ => OK
			GETDEL t => @
			HGETALL h => ["data" @ "n" "1"]
			HDEL h data n => 2
			RPOPLPUSH l m => @
			BLPOP m 1 => ["m" @]
			XRANGE x - + => [["1-1" ["f" @]]]
			XDEL x 1-1 => 1`)
		require.Empty(t, f.InternalKeys(""), "no page may be left for the sweeper")
	})
}

func TestLargeValues_HaveLimit(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c, limit := f.Connect(), f.Engine.MaxValue()
		for _, size := range []int{limit - 1, limit} {
			c.RunWith(redistest.Blob(size), `
				SET k @ => OK
				GET k => @
				HMSET h f @ => OK
				HGETALL h => ["f" @]`)
		}
		c.RunWith(redistest.Blob(limit+1), `
			SET k @ => -LIMIT value is too large...
			APPEND k 1 => -LIMIT value is too large...
			STRLEN k => 16777216`)

		c.RunWith(redistest.Blob(limit/8), `
			MSET 1 @ 2 @ 3 @ 4 @ 5 @ 6 @ 7 @ 8 @ => OK
			MULTI => OK
			MSET a @ b @ c @ d @ e @ f @ g @ h @ => QUEUED
			SET i @ => -LIMIT value is too large...
			EXEC => -EXECABORT...
			MGET 1 8 a => [@ @ nil]
			SET i @ => OK`)
	})
}

func TestLargestValue_LeavesRoomForOrdinaryOnes(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c, largest, ordinary := f.Connect(), redistest.Blob(f.Engine.MaxValue()), redistest.Blob(5*redistest.MiB/4)
		require.Equal(t, "OK", c.Call("MSET", "a", largest, "b", ordinary, "c", ordinary))
		require.Equal(t, "1", c.Call("RPUSH", "l", ordinary))
		require.Equal(t, "2", c.Call("RPUSH", "l", largest))
	})
}

func TestLargestElement_IsPutBack(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c, worker := f.Connect(), f.Connect()
		c.RunWith(redistest.Blob(f.Engine.MaxValue()), "RPUSH jobs @ => 1")
		c.RunWith(redistest.Blob(5*redistest.MiB/4), "RPUSH jobs @ => 2")

		f.BeforeNextCommit(func() {
			_ = worker.Conn.Close()
			time.Sleep(time.Second)
		})
		worker.Send("LPOP jobs\r\n")
		time.Sleep(5 * time.Second)
		c.Run("LLEN jobs => 2")
	})
}

func TestOrdinaryElements_MoveInFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const size = 700 << 10
		f.Map.LimitBytes(5 * size / 2)
		f.Connect().RunWith(redistest.Blob(size), `
			RPUSH jobs @ @ => 2
			RPOPLPUSH jobs active => @
			RPOPLPUSH jobs active => @`)
	})
}

// A worker acknowledges its job while a large one is in progress.
func TestListSearch_SkipsLargeElements(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		value := redistest.Blob(2 * redistest.MiB)
		f.Connect().RunWith(value, "RPUSH active @ small => 2")

		p := f.AddProxy(0)
		slowPages(p, time.Second)
		c, start := p.Connect(), time.Now()
		c.Run("LREM active 1 small => 1")
		require.Less(t, time.Since(start), time.Second)

		c.RunWith(value[:len(value)-1]+"!", "LREM active 1 @ => 0")
		c.RunWith(value, "LREM active 1 @ => 1")
	})
}

func TestOversizedCommand_KeepsConnection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.RunWith(redistest.Blob(kv.MaxValue), `
			RPUSH l @ @ @ @ @ @ @ @ @ @ @ => -LIMIT command is too large...
			WATCH @ @ @ @ @ @ @ @ @ @ @ => -LIMIT command is too large...
			MULTI => OK
			EXEC => -EXECABORT...`)

		manyArguments := append([]string{"RPUSH", "l"}, make([]string, f.Engine.MaxValue()/resp.ElementBytes)...)
		require.Contains(t, c.Call(manyArguments...), "-LIMIT command is too large")
		require.Equal(t, "-LIMIT line longer than 16 KiB; 0", c.Do("RPUSH l "+redistest.Blob(40_000), "EXISTS l"))
	})
}

func TestCache_EvictsWhatItCannotKeep(t *testing.T) {
	for name, test := range map[string]struct{ value, cache, capacity int }{
		"beyond the limit":  {16*redistest.MiB + 1, 100 * redistest.MiB, 0},
		"over half of it":   {2*redistest.MiB + 1, 4 * redistest.MiB, 0},
		"beyond free space": {3 * redistest.MiB, 100 * redistest.MiB, 2 * redistest.MiB},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				f.Map.LimitBytes(int64(test.capacity))
				connectToCache(f, test.cache).RunWith(redistest.Blob(test.value), `
					SET k old => OK
					MSET k @ other 1 => OK
					MGET k other => [nil "1"]
					HSET h data old tags 1 => 2
					MULTI => OK
					HSET h data @ new 1 => QUEUED
					HGET h data => QUEUED
					HSET h valid 1 => QUEUED
					EXEC => [1 nil 1]
					EXISTS h => 0`)
				require.EqualValues(t, 2, f.Evictions.Load())
				require.Contains(t, f.Log(), "cache cannot keep a value")
			})
		})
	}
}

func TestCache_HidesNoOtherFailure(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := connectToCache(f, 4*redistest.MiB)
		c.RunWith(redistest.Blob(2*redistest.MiB), `
			SET half @ => OK
			GET half => @`)

		value := redistest.Blob(f.Engine.MaxValue() + 1)
		c.RunWith(value, `
			SET k old => OK
			SET k @ XX => -LIMIT value is too large...
			HSET k f @ => -WRONGTYPE...
			RPUSH l @ => -LIMIT value is too large...
			RPUSH l a => 1
			GETSET l @ => -WRONGTYPE...
			LLEN l => 1`)

		f.BeforeNextCommit(func() { f.Write(kv.Op{Kind: kv.OpDelete, Key: redisformat.CacheKey(1)}) })
		c.RunWith(value, `
			SET k @ => -LIMIT value is too large...
			GET k => "old"`)
		require.Zero(t, f.Evictions.Load())
	})
}

func TestOverlongKey_IsMissing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		name := redistest.Blob(kv.MaxKey + 1)
		f.Connect().RunWith(name, `
			SET k 1 => OK
			SET @ 1 => -LIMIT key...
			INCR @ => -LIMIT key...
			RENAME k @ => -LIMIT key...
			MGET @ k => [nil "1"]
			HGETALL @ => []
			BLPOP @ 1 => nil
			WATCH @ => OK
			DEL @ k => 1`)

		connectToCache(f, redistest.MiB).RunWith(name, `
			SETEX @ 10 1 => OK
			HSET @ f 1 => 1
			SETNX @ 1 => -LIMIT key...
			EXISTS @ => 0`)
		require.EqualValues(t, 2, f.Evictions.Load())
	})
}

// Only large arguments count toward a command's limit, but a stream's entry is read together with its small fields.
func TestLargeElement_IsRejectedIfUnreadable(t *testing.T) {
	const forward = "return redis.call('xadd', 's', '*', unpack(ARGV))"

	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		value := redistest.Blob(f.Engine.MaxValue())
		for _, command := range [][]string{
			{"XADD", "s", "*", "small", redistest.Blob(redistest.MiB)},
			{"EVAL", forward, "0", "small", redistest.Blob(redistest.MiB)},
			append([]string{"XADD", "s", "*"}, make([]string, 40_000)...),
		} {
			reply := c.Call(append(command, "large", value)...)
			c.RunWith(value, "XRANGE s - + COUNT 1 => []")
			require.Contains(t, reply, "-LIMIT element is too large")
		}

		require.Equal(t, `"1-1"`, c.Call("XADD", "s", "1-1", "large", value, "small", redistest.Blob(redistest.MiB/2)))
		c.RunWith(value, `
			XRANGE s - + => [["1-1" ["large" @ "small"...
			EVAL redis.call('zadd','z',1,ARGV[1]..'x') 0 @ => -LIMIT...
			EXISTS z => 0`)
	})
}

func TestLargeWrite_SweepsFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(3 * redistest.MiB)
		f.Connect().RunWith(redistest.Blob(2*redistest.MiB), `
			SET a @ => OK
			DEL a => 1
			SET b @ => OK
			SET b @ => -OOM...
			GET b => @`)
		require.Len(t, f.InternalKeys("page/"), 8)
	})
}

func TestLargeTransfer_DelaysNoSmallCommand(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		value := redistest.Blob(2 * redistest.MiB)
		f.Connect().RunWith(value, `
			SET s @ => OK
			RPUSH l @ => 1`)

		for _, command := range []string{"GET s", "LINDEX l 0", "LPOP l", "APPEND s 1", "SET s @", "EVAL redis.call('set','s',ARGV[1]) 0 @"} {
			p := f.AddProxy(0)
			slowPages(p, time.Second)
			reply := make(chan string, 1)
			go func() { reply <- p.Connect().CallWith(value, command) }()
			time.Sleep(100 * time.Millisecond)

			p.Connect().Run(`
				LPUSH small a => 1
				LLEN small => 1
				EVAL "return redis.call('lpop', 'small')" 0 => "a"`)
			require.Empty(t, reply, command)
			require.NotRegexp(t, "^-", <-reply)
		}
	})
}

// Each transfer takes longer than any intent lasts, and the list changes throughout.
func TestLargeWrite_WinsBusyKey(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		sent, value := slowPages(f.Proxy, time.Second), redistest.Blob(6*redistest.MiB)
		replies := make(chan string, 2)
		for range cap(replies) {
			go func() { replies <- f.Connect().CallWith(value, "RPUSH jobs @") }()
		}

		rival := f.AddProxy(0).Connect()
		for len(replies) < cap(replies) {
			rival.Do("LPUSH jobs a")
			time.Sleep(100 * time.Millisecond)
		}
		rival.RunWith(value, "LRANGE jobs -2 -1 => [@ @]")
		require.Less(t, sent.Load(), int64(3*len(value)), "a conflict must end a transfer early")
	})
}

// An intent fails one stage, but has ended by the time of the commit.
func TestLargeWrite_NeverAdoptsIncompletePages(t *testing.T) {
	for failing := range int64(3) {
		redistest.Run(t, func(f *redistest.Fixture) {
			var stages atomic.Int64
			intent := rounds.IntentKey("k", "0")
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				f.Write(kv.Op{Kind: kv.OpDelete, Key: intent})
				if t.Size() > redistest.MiB && stages.Add(1) == failing+1 {
					f.Write(executor.PutOp(intent, "", 1000))
				}
				return nil
			})

			f.Connect().RunWith(redistest.Blob(4*redistest.MiB), "SET k @ => OK")
			f.AddProxy(0).Connect().RunWith(redistest.Blob(4*redistest.MiB), "GET k => @")
			require.Len(t, f.InternalKeys("page/"), 16)
		})
	}
}

func TestLargeReply_WaitsForSlowReaders(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c, value := f.Connect(), redistest.Blob(12*redistest.MiB)
		c.RunWith(value, "SET large @ => OK")
		c.RunWith(redistest.Blob(redistest.MiB), "SET ordinary @ => OK")

		// Together they exceed the memory for replies, and each takes three minutes.
		errs := make(chan error, 4)
		for range cap(errs) {
			reader := f.Connect()
			reader.Send("GET large\r\n")
			go func() {
				var err error
				for n := 0; n < len(value) && err == nil; n += 16 << 10 {
					time.Sleep(250 * time.Millisecond)
					_, err = io.CopyN(io.Discard, reader.Conn, 16<<10)
				}
				errs <- errors.Join(err, reader.Conn.Close())
			}()
			time.Sleep(time.Second)
		}

		start := time.Now()
		c.RunWith(redistest.Blob(redistest.MiB), "GET ordinary => @")
		require.Less(t, time.Since(start), time.Second)
		for range cap(errs) {
			require.NoError(t, <-errs)
		}
	})
}
