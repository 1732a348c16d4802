package rounds_test

import (
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

var replyTooMuchWork = "-" + executor.ErrTooMuchWork.Error()

func TestWork_LimitsTransaction(t *testing.T) {
	for spare, want := range map[int64]string{-1: replyTooMuchWork + "; nil", 0: `[1 1]; "1"`, 1: `[1 1]; "1"`} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			f.Engine.Rounds().SetMaxSteps(2*rounds.IncrementSteps + spare)
			c := f.Connect()
			c.Do("WATCH a", "MULTI", "INCR a", "INCR b")
			require.Equal(f.T, want, c.Do("EXEC", "GET a"))
		})
	}
}

func TestWork_CountsElementsAndPatterns(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(1e7)
		c := f.Connect()
		require.Equal(f.T, "2000", c.Do("RPUSH list"+strings.Repeat(" a", 2000)))
		c.Call("SADD", "set", strings.Repeat("a", 1e5))

		require.Equal(f.T, "nil; OK", c.Do("LPOS list b", "MULTI"))
		c.Do(slices.Repeat([]string{"LPOS list b"}, 500)...)
		require.Equal(f.T, replyTooMuchWork, c.Do("EXEC"))
		require.Equal(f.T, replyTooMuchWork, c.Do("SSCAN set 0 MATCH *"+strings.Repeat("a", 1000)+"b"))
	})
}

func TestWork_CountsRegistersAndBits(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(2e5)
		c := f.Connect()
		require.Equal(f.T, "1; 1; 0; 1", c.Do("PFADD h a", "PFCOUNT h", "SETBIT b 200000 1", "BITCOUNT b"))

		for _, command := range []string{"PFADD h a b", "PFCOUNT h", "PFMERGE h", "BITCOUNT b"} {
			c.Do("MULTI")
			c.Do(slices.Repeat([]string{command}, 20)...)
			require.Equal(f.T, replyTooMuchWork, c.Do("EXEC"), command)
		}
		require.Equal(f.T, replyTooMuchWork, c.Do("PFCOUNT"+strings.Repeat(" h", 20)))
	})
}

// A hundredth of the loop must fit a hundredth of the budget.
func TestWork_AllowsThirtyMillionIterations(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(rounds.DefaultMaxSteps / 100)
		require.Equal(f.T, "nil", f.Connect().Do(`EVAL "for i = 1, 3e5 do end" 0`))
	})
}

// The budget is too small to visit all members.
func TestIntersectionSize_StopsAtLimit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		all, sparse := []string{"SADD", "all"}, []string{"ZADD", "sparse"}
		for i := range 3000 {
			all = append(all, strconv.Itoa(i))
			sparse = append(sparse, strconv.Itoa(i), strconv.Itoa(3*i))
		}
		c := f.Connect()
		c.Call(all...)
		c.Call(sparse...)
		require.Equal(f.T, "1000; 1000; 999", c.Do(
			"ZINTERCARD 2 all sparse", "ZINTERCARD 2 sparse all LIMIT 1001", "ZINTERCARD 2 all sparse LIMIT 999"))

		f.Engine.Rounds().SetMaxSteps(3e5)
		require.Equal(f.T, "1; 10", c.Do("SINTERCARD 2 all all LIMIT 1", "ZINTERCARD 2 sparse all LIMIT 10"))
		require.Equal(f.T, replyTooMuchWork, c.Do("SINTERCARD 2 all all"))
	})
}

// The budget allows decoding and encoding the sketch 50 times.
func TestHyperLogLog_IsEditedWithoutDecoding(t *testing.T) {
	const script = "for i = 1, ARGV[1] do redis.call('pfadd', KEYS[1], ARGV[1] .. ':' .. i) end"

	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Call("EVAL", script, "1", "dense", "2000")

		f.Engine.Rounds().SetMaxSteps(2e6)
		require.Equal(f.T, "nil", c.Call("EVAL", script, "1", "dense", "300"))
		require.Equal(f.T, "nil", c.Call("EVAL", script, "1", "sparse", "300"))
	})
}

// The budget is less than a step for each byte that a command visits. The lengths are no multiples of a word.
func TestBitmaps_AreProcessedInWords(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Call("SET", "a", strings.Repeat("\x03", 100_003))
		c.Call("SET", "b", strings.Repeat("\x0e", 100_013))

		f.Engine.Rounds().SetMaxSteps(190_000)
		for operator, want := range map[string]int{"AND": 100_003, "OR": 400_042, "XOR": 300_039} {
			require.Equal(f.T, "100013", c.Do("BITOP "+operator+" c a b"))
			require.Equal(f.T, strconv.Itoa(want), c.Do("BITCOUNT c"), operator)
		}

		f.Engine.Rounds().SetMaxSteps(90_000)
		require.Equal(f.T, "200004", c.Do("BITCOUNT a 1 -1"))
	})
}

// The budget allows fewer than 40 copies.
func TestOverwrite_CopiesOnce(t *testing.T) {
	const script = `for i = 1, 200 do
redis.call('setrange', 's', 1e6, 'x'); redis.call('strlen', 's')
redis.call('append', 's', 'y'); redis.call('getrange', 's', 0, 9); redis.call('type', 's')
redis.call('bitfield', 's', 'incrby', 'u8', 3, 1); redis.call('bitfield', 's', 'get', 'u8', 3)
end`

	redistest.Run(t, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(1e7)
		c := f.Connect()
		require.Equal(f.T, "nil", c.Call("EVAL", script, "0"))
		require.Equal(f.T, "1000201; [200]", c.Do("STRLEN s", "BITFIELD s GET u8 3"))
	})
}

func TestOverwrite_PreservesRepliesAndUndoLog(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("MULTI", "APPEND s ab", "GET s", "SETRANGE s 0 c", "GETRANGE s 0 -1")
		c.Do("SETRANGE s 0 d", "RENAME s t", "APPEND s e")
		require.Equal(f.T, `[2 "ab" 2 "cb" 2 OK 1]; ["e" "db"]`, c.Do("EXEC", "MGET s t"))

		const failing = `EVAL "redis.call('setrange', 't', 0, 'y'); redis.call('incr', '')" 1 t`
		require.Regexp(f.T, `^2; -LIMIT .*; 3; "xbz"$`, c.Do("SETRANGE t 0 x", failing, "APPEND t z", "GET t"))
	})
}

// The larger bitmap exceeds the limits on the writes of a request and of a round.
func TestOverwrite_PipelineSharesOneCommit(t *testing.T) {
	for _, size := range []int{1e6, resp.LargeBytes} {
		redistest.RunUnmixed(t, func(f *redistest.Fixture) {
			c := f.Connect()
			c.Call("SETBIT", "b", strconv.Itoa(8*size-1), "1")

			var commands []string
			for i := range 100 {
				commands = append(commands, "SETBIT b "+strconv.Itoa(1000*i)+" 1")
			}
			before := f.Commits.Load()
			c.Do(commands...)
			require.LessOrEqual(f.T, f.Commits.Load()-before, int64(2), "a declined offer and a commit")
			require.Equal(f.T, "101", c.Do("BITCOUNT b"))
		})
	}
}

// The first command makes a draft, which a failing script then edits in place.
func TestOverwrite_IsUndoneInDraftOfEarlierProgram(t *testing.T) {
	for name, edits := range map[string]string{
		"overlapping": "redis.call('setrange', 's', 0, 'yy'); redis.call('setrange', 's', 1, 'zz')",
		"growing":     "redis.call('setrange', 's', 998, 'yyyy'); redis.call('setrange', 's', 5000, 'y')",
		"escaping":    "redis.call('setrange', 's', 0, 'y'); redis.call('get', 's'); redis.call('setrange', 's', 1, 'y')",
		"renamed":     "redis.call('setrange', 's', 0, 'y'); redis.call('rename', 's', 't')",
		"many":        "for i = 0, 999 do redis.call('setrange', 's', i, 'y') end",
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c, dots := f.Connect(), strings.Repeat(".", 998)
				c.Call("SET", "s", ".."+dots)

				failing := `EVAL "` + edits + `; redis.call('incr', '')" 2 s t`
				replies := c.Do("SETRANGE s 0 a", "SETRANGE s 1 b", failing, "SETRANGE s 1001 c")
				require.Regexp(f.T, `^1000; 1000; -LIMIT .*; 1002$`, replies)
				require.Equal(f.T, `"ab`+dots+"\x00c\"", c.Do("GET s"))
			})
		})
	}
}

// A script edits the draft of an earlier program, and uses the string as a key. The round keeps that key's item after the
// script's rollback, so the rollback must not turn it into the item of another key.
func TestOverwrite_RollbackPreservesEscapedString(t *testing.T) {
	const script = `redis.call('setrange', 's', 0, 'b'); redis.call('get', redis.call('get', 's')); redis.call('incr', '')`

	redistest.Run(t, func(f *redistest.Fixture) {
		c, dots := f.Connect(), strings.Repeat(".", 200)
		c.Call("MSET", "s", "."+dots, "a"+dots, "first", "b"+dots, "second")

		appending := `EVAL "return redis.call('append', ARGV[1], '!')" 0 a` + dots
		require.Regexp(f.T, `^201; -LIMIT .*; 6$`, c.Do("SETRANGE s 0 a", `EVAL "`+script+`" 1 s`, appending))
		require.Equal(f.T, `["first!" "second"]`, c.Call("MGET", "a"+dots, "b"+dots))
	})
}

func TestOverwrite_PreservesSlicesOfLargeString(t *testing.T) {
	const script = `redis.call('setrange', 's', 2e6, '.'); redis.call('setrange', 's', 0, 'first')
local slice = redis.call('getrange', 's', 0, -1); redis.call('set', 'copy', slice)
redis.call('setrange', 's', 0, 'later'); return slice:sub(1, 5)`

	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		require.Equal(f.T, `"first"`, c.Call("EVAL", script, "0"))
		require.Equal(f.T, `"first"; "later"`, c.Do("GETRANGE copy 0 4", "GETRANGE s 0 4"))
	})
}

// The replies are short, but each command examines many subscriptions.
func TestWork_CountsSubscriptions(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(1e6)
		c := f.Connect()
		repeat := func(args ...string) string {
			return c.Call(append([]string{"EVAL", "for i = 1, 100 do redis.call(unpack(ARGV)) end", "0"}, args...)...)
		}
		subscribe := func(p *redistest.Proxy) {
			args := []string{"PSUBSCRIBE"}
			for i := range 1000 {
				args = append(args, strconv.Itoa(i))
			}
			p.Connect().Call(args...)
		}

		require.Equal(f.T, "nil", repeat("PUBSUB", "NUMPAT"))
		subscribe(f.Proxy)
		require.Equal(f.T, replyTooMuchWork, repeat("PUBSUB", "NUMPAT"))

		require.Equal(f.T, "nil", repeat("PUBSUB", "CHANNELS"))
		subscribe(f.AddProxy(0))
		require.Equal(f.T, replyTooMuchWork, repeat("PUBSUB", "CHANNELS"))
		require.Equal(f.T, replyTooMuchWork, repeat("PUBLISH", "1", "hello"))
		require.Equal(f.T, "2", c.Do("PUBLISH 1 hello"))
	})
}

// Together, the operands have more members than a program may hold.
func TestUnion_HoldsOnlyNewMembers(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		member := strings.Repeat("m", 500_000)
		c.Call("SADD", "set", member)
		c.Call("ZADD", "sorted", "2", member)

		require.Equal(f.T, "1", c.Do("SUNIONSTORE all"+strings.Repeat(" set", 40)))
		require.Equal(f.T, "1", c.Do("ZUNIONSTORE sums 80"+strings.Repeat(" set sorted", 40)))
		require.Equal(f.T, `"120"`, c.Call("ZSCORE", "sums", member))
	})
}

// Each command allocates little, but takes long for its size. The budget allows a hundred ordinary ones.
func TestWork_CountsComputation(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(2e5)
		c := f.Connect()
		c.Do("GEOADD places 0 0 origin")
		subscriber := f.Connect()
		subscriber.Do("PSUBSCRIBE *" + strings.Repeat("a", 100) + "b")

		repeat := func(command string) string {
			c.Do("MULTI")
			c.Do(slices.Repeat([]string{command}, 40)...)
			return c.Do("EXEC")
		}

		require.NotEqual(f.T, replyTooMuchWork, repeat("ZCOUNT places 0 1"))
		for _, command := range []string{
			"GEOSEARCH places FROMLONLAT 0 0 BYRADIUS 5e-324 m",
			"ZCOUNT places 5e-324 1",
			"BLPOP list 0." + strings.Repeat("0", 1000),
			"PUBLISH " + strings.Repeat("a", 1000) + " hello",
			"CONFIG GET [" + strings.Repeat("z", 1000) + "]",
		} {
			require.Equal(f.T, replyTooMuchWork, repeat(command), command)
		}
	})
}

func TestWork_CountsInfo(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Engine.Rounds().SetMaxSteps(1e6)
		c := f.Connect()
		require.Contains(f.T, c.Do("SET a 1", "INFO keyspace"), "db0:keys=1")

		// A program reports the last count, because others would wait for its request.
		const script = `local text; for i = 1, 5 do text = redis.call('info', 'keyspace') end; return text`
		reads := f.Reads.Load()
		require.Contains(f.T, c.Call("EVAL", script, "0"), "db0:keys=1")
		require.Less(f.T, f.Reads.Load(), reads+5)

		require.Equal(f.T, replyTooMuchWork, c.Do(`EVAL "for i = 1, 20 do redis.call('info') end" 0`))
	})
}

// The proxy that wrote the list has its pages in its cache, and so needs less work.
func TestWork_CountsFetchedPages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		cold := f.AddProxy(0)
		f.Connect().Call("EVAL", "for i = 1, 30 do redis.call('rpush', 'list', ('a'):rep(1e5)) end", "0")

		f.Engine.Rounds().SetMaxSteps(3e5)
		cold.Engine.Rounds().SetMaxSteps(3e5)
		require.Equal(f.T, "nil", f.Connect().Do("LPOS list b"))
		require.Equal(f.T, replyTooMuchWork, cold.Connect().Do("LPOS list b"))
	})
}

func TestWork_EndsListing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		for i := range 100 {
			f.Write(executor.PutOp(strconv.Itoa(i), redistest.Blob(100_000), 0))
		}
		f.Engine.Rounds().SetMaxSteps(1e6)
		var pages atomic.Int64
		f.BeforeRange(func() { pages.Add(1) })

		require.Equal(f.T, "OK; QUEUED; "+replyTooMuchWork, f.Connect().Do("MULTI", "SCAN 0 TYPE list", "EXEC"))
		require.EqualValues(f.T, 10, pages.Load(), "each has one value")
	})
}
