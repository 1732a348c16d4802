package rounds_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

func TestReserve_SharesByKindOfWrite(t *testing.T) {
	// Each command stores @, which fits in its share and is then made to exceed it.
	for command, share := range map[string]int{
		"RPUSH jobs @":                   0,
		"LPUSH new @":                    0,
		"XADD stream * f @":              0,
		"HSET rq:job:2 data @":           redistest.Reserve / 2,
		"SET session @":                  redistest.Reserve / 2,
		"HSET hash f @":                  redistest.Reserve / 2,
		"XADD log * f @":                 redistest.Reserve / 2,
		"ZADD delayed 1 @":               redistest.Reserve / 2,
		"HSET unacked_orders f @":        redistest.Reserve / 2,
		"SET celery-task-meta-1 @":       redistest.Reserve / 2,
		"ZADD shop:unacked_index 1 @":    redistest.Reserve,
		"ZADD unacked_index 1 @":         redistest.Reserve,
		"SET unacked_mutex @ NX PX 9000": redistest.Reserve,
		"SADD _kombu.binding.celery @":   redistest.Reserve,
		"PUBLISH news @":                 redistest.Reserve,
		"HSET rq:job:1 status @":         redistest.Reserve,
		"HSET rq:worker:a birth @":       redistest.Reserve,
		"EVAL pop_and_set 2 jobs job @":  redistest.Reserve,
	} {
		t.Run(command, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := f.Connect()
				c.Do("SELECT 3", "RPUSH jobs a b", "XGROUP CREATE stream g 0 MKSTREAM", "HSET rq:job:1 data a")
				f.LimitToCurrentSize()

				const script = "redis.call('lpop',KEYS[1]);redis.call('set',KEYS[2],ARGV[1])"
				command := strings.Replace(command, "pop_and_set", script, 1)
				require.Regexp(f.T, "^-OOM", c.CallWith(redistest.Blob(share+100), command))
				if share > 0 {
					require.NotRegexp(f.T, "^-", c.CallWith(redistest.Blob(share-2000), command))
				}
			})
		})
	}
}

func TestReserve_LetsWorkersDrainFullMap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Fill("RPUSH", "q", 20)
		c.Do("SET lock token PX 30000")
		f.LimitToCurrentSize()

		// Another application takes whatever becomes free.
		keys := 0
		exhaust := func() {
			for c.Call("SET", fmt.Sprint(keys), "") == "OK" {
				keys++
			}
		}

		for i := range 20 {
			exhaust()
			require.Regexp(f.T, "^-OOM", f.Connect().Do("RPUSH q more"))
			require.Equal(f.T, `"`+redistest.Numbered(i)+`"`, c.Do("BLMOVE q active LEFT RIGHT 1"))
			require.Equal(f.T, "OK", c.Do("SET lock token PX 30000"), "a renewal adds nothing")

			exhaust()
			require.Equal(f.T, "0; 1", c.Do("PUBLISH done "+redistest.Numbered(i), "LREM active 1 "+redistest.Numbered(i)))
			time.Sleep(2 * executor.MessageTTL)
		}

		f.Map.LimitBytes(1 << 20)
		require.Equal(f.T, "1; OK", c.Do("RPUSH q more", "SET a b"))
	})
}

// Workers need space for their intents too, or the proxy that is nearer to the primary wins nearly every job.
func TestReserve_LetsWorkersTakeTurns(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("RPUSH jobs" + strings.Repeat(" j", 200))
		f.LimitToCurrentSize()
		for i := 0; c.Call("SET", fmt.Sprint(i), redistest.Blob(1000)) == "OK"; {
			i++
		}

		var workers sync.WaitGroup
		var jobs [2]int
		for i, latency := range []time.Duration{2 * time.Millisecond, 5 * time.Millisecond} {
			worker := f.AddProxy(latency).Connect()
			workers.Go(func() {
				for worker.Do("LMOVE jobs active LEFT RIGHT") == `"j"` {
					jobs[i]++
				}
			})
		}
		workers.Wait()

		require.Equal(f.T, 200, jobs[0]+jobs[1])
		require.Greater(f.T, jobs[1], 40)
	})
}

// A wide program runs alone before the map has rejected anything, so that rejection must not be final.
func TestReserve_IsClaimedByProgramThatAlreadyRunsAlone(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(executor.PutOp("session", "1", 0))
		f.LimitToCurrentSize()

		script := fmt.Sprintf("redis.call('set', 'a', 1) for i = 1, %d do redis.call('del', 'k' .. i) end", rounds.MaxUndeclaredKeys+1)
		require.Equal(f.T, "nil", f.Connect().Call("EVAL", script, "0"))
	})
}

func TestFullMap_LimitsReadsWithoutFurtherRejections(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const read = "XREADGROUP GROUP g w STREAMS s >"
		c := f.Connect()
		c.AddJobs("s", 1000, 1)
		f.LimitToCurrentSize()
		require.Equal(f.T, 10, countJobs(c.Do(read)))

		time.Sleep(engine.FullMapTime - time.Millisecond)
		before := f.Commits.Load()
		require.Equal(f.T, 10, countJobs(c.Do(read)))
		require.Equal(f.T, before+1, f.Commits.Load())

		f.Map.LimitBytes(0)
		time.Sleep(time.Millisecond)
		require.Equal(f.T, 980, countJobs(c.Do(read)))
	})
}

// The reference gives these figures, for the half of the reserve that other writes cannot take.
func TestFullMap_HoldsDocumentedPendingEntries(t *testing.T) {
	testsize.FullOnly(t)
	for _, test := range []struct{ consumers, entriesEach int }{{600, 10}, {4000, 1}} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c := f.Connect()
			c.AddJobs("s", 6000, 1)
			f.LimitToCurrentSize()
			f.Map.SetReserve(protocol.MemoryReserve / 2)

			for i := range test.consumers {
				read := fmt.Sprintf("XREADGROUP GROUP g %012d COUNT %d STREAMS s >", i, test.entriesEach)
				require.Equal(f.T, test.entriesEach, countJobs(c.Do(read)))
			}
		})
	}
}

// The background sweeper has yet to find the pages. Another proxy may have deleted their root.
func TestFullMap_AcceptsWriteAfterDeletion(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, other := f.Connect(), f.AddProxy(0).Connect()
		for _, deleter := range []*redistest.Client{c, other} {
			f.Map.LimitBytes(0)
			c.Call("SET", "large", redistest.Blob(2*redistest.MiB))
			f.LimitToCurrentSize()

			value := redistest.Blob(2 * redistest.Reserve)
			for range 20 {
				require.Contains(f.T, c.Call("RPUSH", "jobs", value), "OOM")
			}
			require.Equal(f.T, "1", deleter.Do("DEL large"))
			require.Equal(f.T, "1", c.Call("RPUSH", "jobs", value))
			c.Do("DEL jobs")
			sweep(f)
		}
	})
}

// Each write needs a sweep, and those take most of the time.
func TestFullMap_SweepsAsOftenAsThatHelps(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c, value := f.AddProxy(time.Millisecond).Connect(), redistest.Blob(2*redistest.MiB)
		f.Map.LimitBytes(3 * redistest.MiB)
		for range 40 {
			require.Equal(f.T, "OK", c.Call("SET", "large", value))
			require.Equal(f.T, "1", c.Do("DEL large"))
		}
	})
}
