package engine_test

import (
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/evaluator"
	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/resp"
)

type verdicts = map[offer.Reason]int

func inPrimary(t *testing.T, test func(*redistest.Fixture)) {
	t.Helper()
	redistest.RunOn(t, redistest.InPrimary, test)
}

func TestOffer_TakesOneRequest(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		c := f.Connect()
		require.Equal(f.T, `1; OK; QUEUED; QUEUED; [1 1]; "job"`, c.Do("LPUSH q job", "MULTI", "HSET h f v", "EXPIRE h 9", "EXEC", "RPOP q"))
		require.Equal(f.T, []int64{0, 1}, []int64{f.Reads.Load(), f.Commits.Load()})
		require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts())

		require.Equal(f.T, `OK`, c.Do("SET k v"))
		require.Equal(f.T, `"v"; 0`, c.Do("HGET h f", "LLEN q"))
		require.Empty(f.T, f.TakeVerdicts(), "native writes and reads are not offered")
	})
}

func TestOffer_WritesNothingForIdleWorkers(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		c := f.Connect()
		before, _ := f.Map.State()
		c.Run(`RPOP q => nil
			BRPOP q 1 => nil
			EVAL "return redis.call('rpop', 'q')" 0 => nil`)

		after, _ := f.Map.State()
		require.Equal(f.T, before.Position(), after.Position())
		require.Equal(f.T, verdicts{offer.Complete: 3, offer.UnknownScript: 1}, f.TakeVerdicts())
	})
}

func TestOffer_SendsScriptOnlyIfUnknown(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		const script = `EVAL "return redis.call('incr', 'n')" 0`
		c := f.Connect()
		require.Equal(f.T, "1; 1; 2", c.Do("RPUSH q job", script, script))
		require.Equal(f.T, "3", c.Do(script))
		require.Equal(f.T, verdicts{offer.UnknownScript: 1, offer.Complete: 2}, f.TakeVerdicts())

		f.Primary.Configure(func(*evaluator.Options) {})
		require.Equal(f.T, "4", c.Do(script))
		require.Equal(f.T, verdicts{offer.UnknownScript: 1, offer.Complete: 1}, f.TakeVerdicts())
	})
}

func TestOffer_PausesCostlyScript(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		const script = `EVAL "local n = redis.call('incr', 'n') for i = 1, tonumber(ARGV[1]) do end return n" 0 `
		c := f.Connect()
		require.Equal(f.T, "1", c.Do(script+"1e6"))
		require.Equal(f.T, verdicts{offer.UnknownScript: 1, offer.OverBudget: 1}, f.TakeVerdicts())

		time.Sleep(engine.CostlyCallPause - time.Millisecond)
		require.Equal(f.T, "2", c.Do(script+"1"))
		require.Equal(f.T, "1", c.Do("RPUSH q job"))
		require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts())

		time.Sleep(time.Millisecond)
		require.Equal(f.T, "3", c.Do(script+"1"))
		require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts())
	})
}

// Each field of the large hash has a page of its own, so setting 400 of them writes more than a request may.
func TestOffer_PausesCostlyBulkCommand(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		c := f.Connect()
		set := func(key string, fields int, value string) string {
			args := []string{"HSET", key}
			for i := range fields {
				args = append(args, strconv.Itoa(i), value)
			}
			return c.Call(args...)
		}

		require.Equal(f.T, "400", set("large", 400, strings.Repeat("v", 3000)))
		require.Empty(f.T, f.TakeVerdicts(), "it exceeds an offer")
		require.Equal(f.T, "0", set("large", 400, "1"))
		require.Equal(f.T, verdicts{offer.NeedsProxy: 1}, f.TakeVerdicts())

		time.Sleep(engine.CostlyCallPause - time.Millisecond)
		require.Equal(f.T, "0", set("large", 400, "2"))
		require.Empty(f.T, f.TakeVerdicts())
		require.Equal(f.T, "0", set("large", 10, "3"))
		require.Equal(f.T, "400", set("other", 400, "3"))
		require.Equal(f.T, verdicts{offer.Complete: 2}, f.TakeVerdicts())

		time.Sleep(time.Millisecond)
		require.Equal(f.T, "0", set("large", 400, "4"))
		require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts())
	})
}

func TestOffer_PausesWhilePrimaryRunsNone(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		f.Primary.Configure(func(o *evaluator.Options) { o.Release = "next" })
		c := f.Connect()
		for i := range 30 {
			require.Equal(f.T, strconv.Itoa(i+1), c.Do("RPUSH q job"))
			time.Sleep(100 * time.Millisecond)
		}
		require.Equal(f.T, verdicts{offer.Unavailable: 3}, f.TakeVerdicts())
	})
}

func TestOffer_WaitsForIntentBeforeItRunsInProxy(t *testing.T) {
	for ttl, runsInPrimary := range map[time.Duration]bool{engine.MaxOfferWait / 2: true, 2 * engine.MaxOfferWait: false} {
		inPrimary(t, func(f *redistest.Fixture) {
			f.Write(executor.PutOp(redisformat.IntentsOf("q")+"0", "", ttl.Milliseconds()))

			start := time.Now()
			require.Equal(f.T, "1", f.Connect().Do("RPUSH q job"))
			require.InDelta(f.T, ttl.Seconds(), time.Since(start).Seconds(), 0.01)
			require.Equal(f.T, runsInPrimary, f.TakeVerdicts()[offer.Complete] == 1)
		})
	}
}

// Two proxies keep a queue busy while a script that exceeds the primary's budget needs it.
func TestOffer_LetsSlowScriptFinishOnBusyKey(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		busy := f.AddProxy(time.Millisecond)
		var producers sync.WaitGroup
		end := time.Now().Add(300 * time.Millisecond)
		for range 2 {
			c := busy.Connect()
			producers.Go(func() {
				for time.Now().Before(end) {
					require.NotRegexp(f.T, "^-", c.Do("RPUSH q job"))
				}
			})
		}

		const script = `EVAL "for i = 1, 1e6 do end return redis.call('lpush', 'q', 'report')" 1 q`
		require.NotRegexp(f.T, "^-", f.AddProxy(5*time.Millisecond).Connect().Do(script))
		require.Less(f.T, time.Now(), end)
		require.NotZero(f.T, busy.TakeVerdicts()[offer.MetIntent])

		producers.Wait()
		require.Zero(f.T, f.Reads.Load()+int64(busy.TakeVerdicts()[offer.NeedsProxy]))
		require.Equal(f.T, `"report"`, f.Connect().Do("LINDEX q 0"))
	})
}

func TestOffer_CountsOwnSubscribersExactly(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		publisher, subscriber, remote := f.Connect(), f.Connect(), f.AddProxy(0).Connect()
		subscriber.Do("SUBSCRIBE news")
		remote.Do("PSUBSCRIBE n*")
		require.Equal(f.T, "2", publisher.Do("PUBLISH news 1"))
		require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts())
		require.Equal(f.T, `["message" "news" "1"]`, subscriber.Read())

		subscriber.Do("UNSUBSCRIBE")
		require.Equal(f.T, "1", publisher.Do("PUBLISH news 2"), "although the stored records may still have the subscriber")
	})
}

func TestOffer_ReportsWhatItsProgramsDid(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do(`EVAL "redis.call('set', 'k', 1) redis.call('mget', 'k', 'x', 'y') redis.log(redis.LOG_WARNING, 'hello')" 0`)
		require.Equal(f.T, 1, f.TakeVerdicts()[offer.Complete])

		require.Equal(f.T, 1, strings.Count(f.Log(), `"text":"hello"`))
		require.Subset(f.T, strings.Fields(c.Do("INFO stats")), []string{"keyspace_hits:1", "keyspace_misses:2"})
		require.Contains(f.T, c.Do("INFO commandstats"), "cmdstat_eval:calls=1,")
		require.Equal(f.T, "1", c.Do("WAIT 1 0"))
	})
}

func TestOffer_AppearsInSlowLog(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		f.Primary.Configure(func(o *evaluator.Options) {
			o.Extend = func(table *commands.Table) {
				entry, _ := table.Lookup([]string{"llen", "q"})
				entry.Run = func(c *executor.Call) resp.Reply {
					c.Spend(2e6)
					time.Sleep(20 * time.Millisecond)
					return int64(0)
				}
			}
		})

		c := f.Connect()
		c.Do("MULTI", "RPUSH q job", "LLEN q", "RPOP q", "EXEC")
		require.Regexp(f.T, `^\[\[0 \d+ 20000 \["LLEN" "q"\]`, c.Do("SLOWLOG GET"))
	})
}

func TestOffer_SharesClockWithLoneReads(t *testing.T) {
	inPrimary(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET k v EX 100")
		for _, command := range []string{"TIME", "EXPIRETIME k", "PEXPIRETIME k"} {
			require.NotRegexp(f.T, "^-", c.Do(command))
			require.Equal(f.T, verdicts{offer.Complete: 1}, f.TakeVerdicts(), command)
		}
	})
}

func TestListing_IsAtomicWithWrites(t *testing.T) {
	const lock = `EVAL "if #redis.call('keys', 'lock:*') > 0 then return 0 end return redis.call('incr', 'lock:' .. ARGV[1])" 0 `

	redistest.Run(t, func(f *redistest.Fixture) {
		first, second := f.AddProxy(time.Millisecond).Connect(), f.AddProxy(time.Millisecond).Connect()
		for range 3 {
			a, b := first.DoAsync(lock+"a"), second.DoAsync(lock+"b")
			require.ElementsMatch(f.T, []string{"0", "1"}, []string{<-a, <-b})
			first.Do("DEL lock:a lock:b")
			time.Sleep(time.Second)
		}
	})
}

// Only the first read of a large value is offered in vain, and no verdict contains it.
func TestOffers_LeaveLargeReadsToProxy(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		c, value := f.Connect(), redistest.Blob(20_000)
		c.RunWith(value, "SET session @ => OK")
		read := func() {
			require.Equal(f.T, `OK; QUEUED; QUEUED; ["`+value+`" 1]`, c.Do("MULTI", "GET session", "EXPIRE session 60", "EXEC"))
		}

		read()
		read()
		c.Run("RPUSH jobs a => 1")
		require.Equal(f.T, map[offer.Reason]int{offer.LargeReply: 1, offer.Complete: 1}, f.TakeVerdicts())

		time.Sleep(time.Second)
		value = "small"
		c.Run("SET session small => OK")
		read()
		require.Equal(f.T, map[offer.Reason]int{offer.Complete: 1}, f.TakeVerdicts())
	})
}
