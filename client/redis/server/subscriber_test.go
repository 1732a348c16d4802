package server_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
)

func TestPublish_ReachesOtherProxyOnceInOrder(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		publisher, subscriber := f.Connect(), f.AddProxy(0).Connect()
		publisher.Do("PUBLISH news early")
		subscriber.Run(`
			SELECT 2 => OK
			PSUBSCRIBE n* => ["psubscribe" "n*" 1]
			PING => ["pong" ""]
			GET k => -ERR Can't execute 'get'...`)

		// The transaction runs twice, during an outage of the watch.
		f.Map.FailWatches(problem.Errorf(problem.NoPrimary, "no primary"))
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("k", "1", 0)) })
		publisher.Do("MULTI", "INCR k", "PUBLISH news 0", "PUBLISH other x", "PUBLISH news 1", "EXEC", "PUBLISH news 2")
		time.Sleep(time.Minute)
		f.Map.Advance(time.Minute)
		f.Map.FailWatches(nil)

		for i := range 3 {
			require.Equal(f.T, fmt.Sprintf(`["pmessage" "n*" "news" "%d"]`, i), subscriber.Read())
		}
		require.Equal(f.T, `["punsubscribe" "n*" 0]; nil`, subscriber.Do("PUNSUBSCRIBE", "GET k"))
	})
}

func TestSubscriber_IsDisconnectedAtGap(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE news")
		f.Map.FailWatches(problem.Errorf(problem.Compacted, "compacted"))
		require.Equal(f.T, "closed", subscriber.Read())
	})
}

func TestSubscriber_IsDisconnectedIfSlow(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		publisher, slow, fast := f.Connect(), f.Connect(), f.Connect()
		slow.Do("SUBSCRIBE news")
		fast.Do("SUBSCRIBE news")

		for range 20 {
			publisher.Call("PUBLISH", "news", strings.Repeat("x", 1<<20))
			require.Greater(f.T, len(fast.Read()), 1<<20)
		}
		require.Equal(f.T, "closed", slow.Read())

		time.Sleep(time.Millisecond)
		require.Equal(f.T, `["news" 1]`, publisher.Do("PUBSUB NUMSUB news"))
	})
}

func TestSubscriber_SurvivesLargeBroadcast(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const count = 150
		last := make(chan string, count)
		for range count {
			c := f.Connect()
			c.Do("SUBSCRIBE news")
			go func() {
				time.Sleep(5 * time.Millisecond)
				c.Read()
				last <- c.Read()
			}()
		}

		publisher := f.Connect()
		publisher.Call("PUBLISH", "news", strings.Repeat("x", 300<<10))
		publisher.Do("PUBLISH news small")
		time.Sleep(time.Second)
		for range count {
			require.Equal(f.T, `["message" "news" "small"]`, <-last)
		}
	})
}

func TestSubscribe_SharesRoundTripsInPipeline(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.SetLatency(time.Millisecond)
		var commands []string
		for i := range 100 {
			commands = append(commands, fmt.Sprint("SUBSCRIBE c", i), "UNSUBSCRIBE other", "PING")
		}

		c := f.Connect()
		require.Contains(f.T, c.Do(commands...), `["subscribe" "c99" 100]`)
		require.Less(f.T, f.Reads.Load()+f.Commits.Load(), int64(10))

		require.Equal(f.T, "1", f.AddProxy(0).Connect().Do("PUBLISH c99 hello"))
		require.Equal(f.T, `["message" "c99" "hello"]`, c.Read())
	})
}

// The watch lags, so the early messages reach the proxy only after the subscriptions.
func TestSubscribe_OmitsEarlierMessages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, publisher := f.Connect(), f.Connect()
		f.Map.FailWatches(problem.Errorf(problem.NoPrimary, "no primary"))
		c.Do("HELLO 3", "SUBSCRIBE a", "PUBLISH b early", "SUBSCRIBE b")
		publisher.Do("PUBLISH c early")
		c.Do("SUBSCRIBE c")

		f.Map.FailWatches(nil)
		publisher.Do("PUBLISH c late")
		require.Equal(f.T, `["message" "c" "late"]`, c.Read())
	})
}

func TestSubscribe_RestartsFeedInPipeline(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SUBSCRIBE a", "UNSUBSCRIBE a", "SUBSCRIBE b")
		f.Connect().Do("PUBLISH b hello")
		require.Equal(f.T, `["message" "b" "hello"]`, c.Read())
	})
}

func TestSubscribe_WarnsOfKeyspaceNotifications(t *testing.T) {
	for command, warnings := range map[string]int{
		"PSUBSCRIBE __keyspace*:secret*":                           1,
		"PSUBSCRIBE __key*__:secret":                               1,
		"SUBSCRIBE news __keyevent@0__:expired __keyevent@0__:del": 1,
		"SUBSCRIBE __redis__:invalidate __keys":                    0,
		"PSUBSCRIBE *":                                             0,
	} {
		redistest.Run(t, func(f *redistest.Fixture) {
			require.Contains(f.T, f.Connect().Do(command), `subscribe" `)
			require.Equal(f.T, warnings, strings.Count(f.Log(), "keyspace notifications"), command)
			require.NotContains(f.T, f.Log(), "secret")
		})
	}
}

// One connection's subscriptions may take a twelfth of the proxy's memory.
func TestSubscribe_IsLimitedByMemory(t *testing.T) {
	const channelBytes, batch = 2000, 100

	for _, memory := range []int64{48 << 20, 288 << 20} {
		redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
			f.Configure(func(o *redistest.Options) { o.Server.Memory = memory })
			f.Intercept(func(_ context.Context, t *kv.Txn) error { // Recording them would take most of the test's time.
				if t.Writes() {
					return problem.Errorf(problem.Forbidden, "read-only")
				}
				return nil
			})

			c, count := f.Connect(), 0
			for ; ; count += batch {
				args := []string{"SUBSCRIBE"}
				for i := range batch {
					args = append(args, fmt.Sprintf("%0*d", channelBytes, count+i))
				}
				if strings.HasPrefix(c.Call(args...), "-LIMIT") {
					break
				}
				for range batch - 1 {
					c.Read()
				}
			}
			require.InDelta(f.T, memory/12/(channelBytes+384), count, batch)
		})
	}
}
