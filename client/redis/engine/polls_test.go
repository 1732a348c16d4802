package engine_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/testkit/testsize"
)

const emptyPoll = "XREADGROUP GROUP g w STREAMS s >"

// addIdleConsumer creates the consumer w, which has had one delivery, and lets a minute pass. The setup commands run first.
func addIdleConsumer(f *redistest.Fixture, setup ...string) *redistest.Client {
	c := f.Connect()
	for _, command := range setup {
		c.Do(command)
	}

	c.AddJobs("s", 1, 1)
	c.Do(emptyPoll, "XACK s g 0-1")
	time.Sleep(time.Minute)
	return c
}

var consumerTimes = regexp.MustCompile(`"name" "w" "pending" 0 "idle" (\d+) "inactive" (\d+)`)

// timesOfConsumer returns what XINFO reports for the consumer w.
func timesOfConsumer(c *redistest.Client) (idle, inactive time.Duration) {
	match := consumerTimes.FindStringSubmatch(c.Do("XINFO CONSUMERS s g"))
	require.NotNil(c.T, match)

	parse := func(text string) time.Duration {
		milliseconds, err := strconv.Atoi(text)
		require.NoError(c.T, err)
		return time.Duration(milliseconds) * time.Millisecond
	}
	return parse(match[1]), parse(match[2])
}

func requireIdleBelow(c *redistest.Client, limit time.Duration) {
	c.T.Helper()
	idle, _ := timesOfConsumer(c)
	require.Less(c.T, idle, limit)
}

func mapRevision(f *redistest.Fixture) kv.Revision {
	res, err := f.Map.Range(f.T.Context(), &kv.RangeRequest{Key: "s"})
	require.NoError(f.T, err)
	return res.Revision
}

func TestPolls_ResetIdleButNotInactive(t *testing.T) {
	for name, commands := range map[string][]string{
		"read":          {emptyPoll},
		"blocking read": {"XREADGROUP GROUP g w BLOCK 10 STREAMS s >"},
		"history":       {"XREADGROUP GROUP g w STREAMS s 0"},
		"second stream": {"XGROUP CREATE t g 0 MKSTREAM", "XADD t 1 f v", "XREADGROUP GROUP g w STREAMS t s > >"},
		"claim":         {"XCLAIM s g w 0 0-1"},
		"autoclaim":     {"XAUTOCLAIM s g w 0 0"},
		"transaction":   {"MULTI", emptyPoll, "EXEC"},
		"script":        {`EVAL "return redis.call(unpack(ARGV))" 0 ` + emptyPoll},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := addIdleConsumer(f, "SELECT 3")
				c.Run("EXPIRE s 100 => 1")
				require.NotContains(f.T, c.Do(commands...), "-ERR")
				time.Sleep(time.Second)

				idle, inactive := timesOfConsumer(c)
				require.Less(f.T, idle, time.Second)
				require.Greater(f.T, inactive, time.Minute)
				c.Run("TTL s => 99")
			})
		})
	}
}

// The consumer polls through two proxies at the same instants, so their updates conflict.
func TestPolls_CommitThreeTimesPerMinute(t *testing.T) {
	const minutes = 5

	redistest.Run(t, func(f *redistest.Fixture) {
		addIdleConsumer(f)
		before := mapRevision(f)

		var workers sync.WaitGroup
		for range 2 {
			worker := f.AddProxy(time.Millisecond).Connect()
			workers.Go(func() {
				for end := time.Now().Add(minutes * time.Minute); time.Now().Before(end); {
					worker.Run("XREADGROUP GROUP g w BLOCK 1000 STREAMS s > => nil")
					requireIdleBelow(worker, 2*time.Second)
				}
			})
		}
		workers.Wait()
		require.LessOrEqual(f.T, int(mapRevision(f)-before), 3*minutes)
	})
}

// A supervisor removes the consumers that have been idle for a few seconds.
func TestPolls_NeverLookDead(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		worker, supervisor := addIdleConsumer(f), f.AddProxy(0).Connect()
		for poll := range 300 {
			if poll%130 == 0 {
				worker.Do(fmt.Sprintf("XADD s %d-1 f v", poll+1), emptyPoll, fmt.Sprintf("XACK s g %d-1", poll+1))
			}
			worker.Do(emptyPoll)
			time.Sleep(200 * time.Millisecond)
			requireIdleBelow(supervisor, 1500*time.Millisecond)
		}

		time.Sleep(time.Minute)
		idle, _ := timesOfConsumer(supervisor)
		require.GreaterOrEqual(f.T, idle, time.Minute-executor.SeenInterval)

		// A consumer that has died with a job has its exact time.
		worker.Do("XADD s 1000-1 f v", emptyPoll, "XACK s g 1000-1")
		time.Sleep(3 * time.Second)
		idle, _ = timesOfConsumer(supervisor)
		require.InDelta(f.T, 3*time.Second, idle, float64(time.Millisecond))
	})
}

// The update of a consumer keeps conflicting with a producer, and so places an intent. The check after each test then finds
// any renewal that outlives it.
func TestPolls_ReleaseTheirIntents(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := addIdleConsumer(f)
		producer := f.AddProxy(0).Connect()

		var conflicts, intents atomic.Int64
		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			if strings.Contains(string(kv.AppendOps(nil, append(slices.Clone(t.Then), t.Else...))), redisformat.IntentsOf("s")) {
				intents.Add(1)
			}
			if t.Writes() && conflicts.Add(1) <= 2 {
				producer.Do("XADD s * f v")
			}
			return nil
		})

		c.Do("XAUTOCLAIM s g w 0 0")
		time.Sleep(time.Second)
		require.Positive(f.T, intents.Load())
	})
}

// An update wakes the blocked readers of other groups. They poll again, but must not keep waking each other.
func TestPolls_LetBlockedReadersRest(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := addIdleConsumer(f)
		for _, group := range []string{"a", "b"} {
			c.Do("XGROUP CREATE s " + group + " $")
			f.Proxy.StartBlocked("XREADGROUP GROUP " + group + " blocked BLOCK 0 STREAMS s >")
		}
		time.Sleep(time.Minute)
		c.Do(emptyPoll)
		time.Sleep(time.Second)

		requests := f.Reads.Load() + f.Commits.Load()
		time.Sleep(10 * time.Minute)
		require.Equal(f.T, requests, f.Reads.Load()+f.Commits.Load())
	})
}

// Each bubble has its own clock, so the stream is carried to that of a proxy whose clock is behind.
func TestPolls_KeepTimeOfClockThatIsAhead(t *testing.T) {
	var root string
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Hour)
		f := redistest.New(t)
		addIdleConsumer(f)

		res, err := f.Map.Range(t.Context(), &kv.RangeRequest{Key: "s"})
		require.NoError(t, err)
		root = res.Entries[0].Value
	})

	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(kv.Op{Kind: kv.OpPut, Key: "s", Value: root})
		f.Connect().Run(emptyPoll + " => nil")
		time.Sleep(time.Minute)
		require.Zero(f.T, f.Commits.Load())
	})
}

func TestPolls_AreUnaffectedByFailingUpdate(t *testing.T) {
	failWrites := func(delay time.Duration, code problem.Code) func(*redistest.Fixture) {
		return func(f *redistest.Fixture) {
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				if !t.Writes() {
					return nil
				}
				if !t.IsCall() { // Routing does not retry a rejected offer.
					time.Sleep(delay)
				}
				return problem.Errorf(code, "no writes")
			})
		}
	}

	for name, obstruct := range map[string]func(*redistest.Fixture){
		"exhausted reserve": failWrites(0, problem.OutOfMemory),
		"full disk":         failWrites(0, problem.DiskFull),
		"read-only login":   failWrites(0, problem.Forbidden),
		"too few replicas":  failWrites(redistest.Timeout, problem.TooFewReplicas),
		"write lock":        func(f *redistest.Fixture) { f.Write(executor.PutOp(redisformat.LockKey, "", 60_000)) },
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := addIdleConsumer(f)
				obstruct(f)
				commits := f.Commits.Load()

				for range 50 {
					start := time.Now()
					c.Run(emptyPoll + " => nil")
					c.Run("XREADGROUP GROUP g w BLOCK 1000 STREAMS s > => nil")
					require.Equal(f.T, time.Second, time.Since(start).Round(time.Millisecond))
				}
				require.Less(f.T, f.Commits.Load()-commits, int64(50), "it does not back off")
				require.Zero(f.T, f.FailedCommands.Load())
				require.Empty(f.T, f.Log())

				f.Intercept(nil)
				c.Do(emptyPoll)
				time.Sleep(20 * time.Second)
				requireIdleBelow(c, 20*time.Second)
			})
		})
	}
}

// The consumer does not poll again, as if it were blocked for minutes.
func TestPolls_AreRecordedAfterOutage(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := addIdleConsumer(f)
		c.Do(emptyPoll)
		f.StartOutage(30 * time.Second)

		time.Sleep(time.Minute)
		requireIdleBelow(c, time.Minute)
	})
}

func TestPolls_AreRecordedInFullMap(t *testing.T) {
	for _, otherConsumers := range []int{0, 2000} { // The latter need pages.
		redistest.Run(t, func(f *redistest.Fixture) {
			const script = "for i = 1, tonumber(ARGV[1]) do redis.call('xgroup', 'createconsumer', 's', 'g', i) end"
			c := addIdleConsumer(f)
			require.Equal(f.T, "nil", c.Call("EVAL", script, "1", "s", fmt.Sprint(otherConsumers)))
			f.LimitToCurrentSize()
			require.Regexp(f.T, "^-OOM", c.Do("RPUSH jobs a"))

			c.Do(emptyPoll)
			time.Sleep(time.Second)
			requireIdleBelow(c, time.Second)
		})
	}
}

// A proxy that is nearer to the primary writes the stream without a pause.
func TestPolls_AreRecordedInBusyStream(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := addIdleConsumer(f)
		f.SetLatency(5 * time.Millisecond)
		c.Do(emptyPoll)

		producer := f.AddProxy(time.Millisecond).Connect()
		for end := time.Now().Add(time.Second); time.Now().Before(end); {
			producer.Do("XADD s MAXLEN 1 * f v")
		}
		requireIdleBelow(producer, time.Second)
	})
}

// Another proxy's command arrives between the update's read and its commit.
func TestPolls_RecreateNothing(t *testing.T) {
	for command, check := range map[string]string{
		"XGROUP DELCONSUMER s g w": "XINFO CONSUMERS s g => []",
		"XGROUP DESTROY s g":       "XINFO GROUPS s => []",
		"DEL s":                    "EXISTS s => 0",
		"SET s text":               `GET s => "text"`,
	} {
		t.Run(command, func(t *testing.T) {
			redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
				c, rival := addIdleConsumer(f), f.AddProxy(0).Connect()
				f.BeforeNextCommit(func() { rival.Do(command) })

				c.Do(emptyPoll)
				time.Sleep(time.Minute)
				c.Run(check)
			})
		})
	}
}

func TestPolls_AreBoundedAndShareCommits(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const script = "for i = 1, tonumber(ARGV[1]) do redis.call('xautoclaim', 's', 'g', i, 0, 0) end"
		c := addIdleConsumer(f)
		pollAll := func() { require.Equal(f.T, "nil", c.Call("EVAL", script, "1", "s", fmt.Sprint(engine.MaxNotedPolls))) }
		pollAll()
		time.Sleep(time.Minute)

		before := mapRevision(f)
		pollAll()
		c.Do(emptyPoll)
		time.Sleep(time.Second)
		require.Less(f.T, int(mapRevision(f)-before), 10)
		idle, _ := timesOfConsumer(c)
		require.Greater(f.T, idle, time.Minute)

		c.Do(emptyPoll)
		time.Sleep(time.Second)
		requireIdleBelow(c, time.Second)
	})
}

// Each stream had its last delivery at another time, yet their updates share commits.
func TestPolls_OfManyStreamsCommitThreeTimesPerMinute(t *testing.T) {
	const streams, minutes = 10, 5

	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		var keys string
		for i := range streams {
			key := fmt.Sprint("s", i)
			keys += " " + key
			c.Do("XGROUP CREATE "+key+" g 0 MKSTREAM", "XADD "+key+" 1 f v", "XREADGROUP GROUP g w STREAMS "+key+" >")
			time.Sleep(2 * time.Second)
		}

		before := mapRevision(f)
		for range minutes * 60 {
			c.Run("XREADGROUP GROUP g w BLOCK 1000 STREAMS" + keys + strings.Repeat(" >", streams) + " => nil")
		}
		require.LessOrEqual(f.T, int(mapRevision(f)-before), 3*minutes)
	})
}

// If the readers fell due one after another, each update would wake the next reader, forever.
func TestPolls_LetStaggeredReadersRest(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for i := range 250 {
			c.Do(fmt.Sprintf("XGROUP CREATE s g%d $ MKSTREAM", i))
			f.Proxy.StartBlocked(fmt.Sprintf("XREADGROUP GROUP g%d w BLOCK 0 STREAMS s >", i))
			time.Sleep(80 * time.Millisecond)
		}
		time.Sleep(time.Minute)

		before := mapRevision(f)
		time.Sleep(time.Minute)
		require.Equal(f.T, before, mapRevision(f))
	})
}
