package rounds_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

// widen makes the rest of a script wide.
const widen = `local t = {} for i = 1, 4200 do t[i] = 'none:' .. i end redis.call('del', unpack(t)) `

// drainScript deletes the keys from fillKeys, and returns their sum.
const drainScript = widen + `local n = 0 for i = 0, ARGV[1] - 1 do n = n + (redis.call('getdel', 'k:' .. i) or 0) end return n`

func fillKeys(f *redistest.Fixture, count int) (keys []string) {
	var puts []kv.Op
	for i := range count {
		keys = append(keys, fmt.Sprint("k:", i))
		puts = append(puts, executor.PutOp(keys[i], "1", 0))
	}
	f.Write(puts...)
	return keys
}

func isLocked(f *redistest.Fixture) bool {
	view, _ := f.Map.State()
	_, found := view.Get(redisformat.LockKey)
	return found
}

// beforeWideCommit calls fn before each commit under the lock, with its number.
func beforeWideCommit(f *redistest.Fixture, fn func(run int)) (runs *int) {
	runs = new(int)
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if len(t.If) > 1 && t.If[len(t.If)-1].Key == redisformat.LockKey {
			*runs++
			fn(*runs)
		}
		return nil
	})
	return runs
}

func TestWideProgram_BeginsAboveLimit(t *testing.T) {
	for keys, want := range map[int]int{rounds.MaxUndeclaredKeys - 1: 0, rounds.MaxUndeclaredKeys: 0, rounds.MaxUndeclaredKeys + 1: 1} {
		redistest.Run(t, func(f *redistest.Fixture) {
			runs := beforeWideCommit(f, func(int) {})
			script := fmt.Sprintf(`EVAL "for i = 1, %d do redis.call('set', i, 1) end return redis.call('incr', KEYS[1])" 1 a`, keys)
			require.Equal(f.T, fmt.Sprint("1; 2; 3; ", keys+1), f.Connect().Do("INCR a", script, "INCR a", "DBSIZE"))
			require.Equal(f.T, want, *runs)
			require.False(f.T, isLocked(f))
		})
	}
}

func TestWideProgram_CountsRepeatedKeyOnce(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		runs := beforeWideCommit(f, func(int) {})
		script := fmt.Sprintf(`EVAL "local keys = {} for i = 1, %d do keys[i] = 'b' end `+
			`redis.call('mget', unpack(keys)) return redis.call('incr', KEYS[1])" 1 a`, rounds.MaxUndeclaredKeys+1)
		require.Equal(f.T, "1", f.Connect().Do(script))
		require.Zero(f.T, *runs)
	})
}

// The keys are few, but their conditions and deletions exceed a request.
func TestWideProgram_DeletesLongKeys(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Call("MULTI")
		for i := range 600 {
			key := fmt.Sprintf("%0*d", kv.MaxKey, i)
			f.Write(executor.PutOp(key, "1", 0))
			c.Call("DEL", key)
		}

		require.NotContains(f.T, c.Call("EXEC"), "LIMIT")
		require.Equal(f.T, "0", c.Call("DBSIZE"))
	})
}

func TestWideProgram_DeletesBacklog(t *testing.T) {
	testsize.FullOnly(t)
	const count = 100_000
	redistest.Run(t, func(f *redistest.Fixture) {
		f.SetBackend(redistest.TruncatingService{Service: f.Map})
		c := f.Connect()
		require.Equal(f.T, fmt.Sprint(count), c.Call(append([]string{"DEL"}, fillKeys(f, count)...)...))

		fillKeys(f, count+1)
		require.Equal(f.T, fmt.Sprint(count), c.Call("EVAL", drainScript, "0", fmt.Sprint(count)))
		require.Equal(f.T, `["k:100000"]`, c.Do("KEYS *"))
	})
}

// The same random commands run as an ordinary script, as a wide one, and as a wide one whose index has little memory.
func TestWideProgram_AgreesWithOrdinaryRun(t *testing.T) {
	const interpret = `local out = {} for i, line in ipairs(ARGV) do
		local args = {} for word in line:gmatch('%S+') do args[#args + 1] = word end
		out[i] = redis.pcall(unpack(args)) end return out`
	forms := strings.Split("del K K K,del K K K,del K K K,get K,set K 5,set K 6 ex 900,set K 7 keepttl,incr K,append K 1,exists K K,"+
		"hset K f 1,hget K f,rpush K a b c d e f g h i,lpop K,rename K K,type K,persist K,expire K 800,ttl K,mget K K,keys K*", ",")

	run := func(seed uint64, preamble string, memory int64) (results []string) {
		random := rand.New(rand.NewPCG(seed, 0))
		key := func(string) string { return fmt.Sprint([]string{"u", "un", "k"}[random.IntN(3)], random.IntN(60)) }
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Configure(func(o *redistest.Options) { o.Engine.Geometry, o.Engine.Memory = collection.TinyGeometry, memory })
			c := f.Connect()
			c.Do(fmt.Sprint("SELECT ", seed%2))
			for range 4 {
				args := []string{"EVAL", preamble + interpret, "2", key(""), key("")}
				for range 100 {
					c.Do("SETNX " + key("") + " 1")
					args = append(args, regexp.MustCompile("K").ReplaceAllStringFunc(forms[random.IntN(len(forms))], key))
					args = append(args, regexp.MustCompile("K").ReplaceAllStringFunc(forms[random.IntN(len(forms))], key))
				}
				results = append(results, c.Call(args...), c.Do("KEYS *"))
			}
		})
		return results
	}

	for seed := range testsize.Choose[uint64](t, 2, 20) {
		want := run(seed, "", redistest.Memory)
		require.Equal(t, want, run(seed, widen, redistest.Memory), "seed %d", seed)
		require.Equal(t, want, run(seed, widen, 600), "seed %d", seed)
	}
}

func TestWideProgram_DelaysEveryOtherWrite(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		fillKeys(f, 10)
		other := f.AddProxy(0)

		// This write has read its key before the lock is taken.
		early := f.AddProxy(0)
		early.BeforeNextCommit(func() { time.Sleep(time.Second) })
		replies := []<-chan string{early.Connect().DoAsync("GETDEL k:0")}
		synctest.Wait()

		// A failed assertion on the committer's goroutine would hang the test.
		var reads []string
		var hasFlushed bool
		beforeWideCommit(f, func(int) {
			for _, commands := range [][]string{{"DEL k:1"}, {"GETDEL k:2"}, {"SELECT 1", "FLUSHDB"}} {
				replies = append(replies, other.Connect().DoAsync(commands...))
			}
			time.Sleep(2 * rounds.LockTTL)
			reads = append(reads, other.Connect().Do("GET k:1", "STRLEN k:2"))
			hasFlushed = len(replies[3]) > 0
		})
		require.Equal(f.T, "10", f.Connect().Call("EVAL", drainScript, "0", "10"))
		require.Equal(f.T, "nil; 0; nil; OK; OK", redistest.JoinReplies(replies))
		require.Equal(f.T, []string{`"1"; 1`}, reads)
		require.False(f.T, hasFlushed)
	})
}

func TestWideProgram_RunsAgainAfterInterference(t *testing.T) {
	for name, test := range map[string]struct {
		ops        []kv.Op
		sum, after string
	}{
		"put inside a range": {[]kv.Op{executor.PutOp("k:5x", "", 0)}, "10", `["k:5x"]`},
		"changed key":        {[]kv.Op{executor.PutOp("k:5", "2", 0)}, "11", "[]"},
		"lost lock":          {executor.OpsFor(kv.OpDelete, []string{redisformat.LockKey, "k:5"}), "9", "[]"},
	} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			fillKeys(f, 10)
			beforeWideCommit(f, func(run int) {
				if run == 1 {
					f.Write(test.ops...)
				}
			})

			start := time.Now()
			require.Equal(f.T, test.sum, f.Connect().Call("EVAL", drainScript, "0", "10"), name)
			require.Equal(f.T, test.after, f.Connect().Do("KEYS *"), name)
			require.Less(f.T, time.Since(start), time.Second)
		})
	}
}

func TestWideProgram_PrecedesExpiryOfStrings(t *testing.T) {
	const script = widen + `return {redis.call('incr', 'a'), redis.call('incr', 'b'), redis.call('get', 'c'), redis.call('expire', 'c', 9)}`
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET a 1 PX 400", "SET b 1 PX 400", "SET c 1 PX 400")
		beforeWideCommit(f, func(int) { time.Sleep(time.Second) })

		require.Equal(f.T, `[2 2 "1" 1]`, c.Call("EVAL", script, "1", "a"))
		require.Equal(f.T, `[nil nil "1"]`, c.Do("MGET a b c"))
	})
}

func TestWideProgram_NamesItsLimitAndDelaysNext(t *testing.T) {
	for want, script := range map[error]string{
		rounds.ErrCommitTooLarge: `for i = 1, 9 do redis.call('set', 'big' .. i, ('x'):rep(1e6)) end`,
		rounds.ErrLockTimeout:    `for i = 1, 11000 do redis.call('del', string.char(i % 100) .. i) end`,
	} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			f.BeforeRange(func() { time.Sleep(300 * time.Millisecond) })
			c, start := f.Connect(), time.Now()
			require.Equal(f.T, "-"+want.Error(), c.Call("EVAL", widen+script, "0"))
			require.Less(f.T, time.Since(start), rounds.MaxLockTime+time.Second)

			next := c.DoAsync(`EVAL "` + widen + `return 1" 0`)
			time.Sleep(rounds.LockPenalty - time.Second)
			require.Equal(f.T, "0; 1", f.Connect().Do("DBSIZE", "RPUSH q a"))
			require.Empty(f.T, next)
			require.Equal(f.T, "1", <-next)
		})
	}
}

// Another protocol keeps writing under a prefix of the script, but not to its keys.
func TestWideProgram_FallsBackToOrdinaryRun(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		fillKeys(f, 10)
		beforeWideCommit(f, func(int) { f.Write(executor.PutOp("k:other", "", 0)) })
		require.Equal(f.T, "10", f.Connect().Call("EVAL", drainScript, "0", "10"))
	})
}

func TestWideProgram_EmptiesFullMapWithoutQueue(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.LimitBytes(700 << 10)
		c, count := f.Connect(), 0
		for c.Do(fmt.Sprintf("SET k:%d 1", count)) == "OK" {
			count++
		}

		var wasLocked atomic.Bool
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			wasLocked.CompareAndSwap(false, isLocked(f))
			return nil
		})
		require.Equal(f.T, fmt.Sprint(count), c.Call("EVAL", drainScript, "0", fmt.Sprint(count)))
		require.True(f.T, wasLocked.Load())
	})
}

// A transaction that can commit only under the lock must outlast the pause that another program has caused.
func TestWriteLock_PenaltyFailsNoOtherProgram(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		require.Contains(f.T, c.Call("EVAL", widen+`redis.call('setrange', 'a', 2e7, 'x')`, "0"), "LIMIT")

		keys := fillKeys(f, 40)
		f.SetLatency(20 * time.Millisecond)
		f.Intercept(func(context.Context, *kv.Txn) error {
			if !isLocked(f) {
				fillKeys(f, len(keys))
			}
			return nil
		})

		const script = `return redis.call('incrby', 'n', #redis.call('mget', unpack(KEYS)))`
		require.Equal(f.T, "40", c.Call(append([]string{"EVAL", script, "40"}, keys...)...))
	})
}
