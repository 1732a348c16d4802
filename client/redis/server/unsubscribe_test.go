package server_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// laggingWatches delivers each event of a watch a second late.
type laggingWatches struct{ kv.Service }

func (s laggingWatches) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	events, err := s.Service.Watch(ctx, w)
	return laggingWatcher{events}, err
}

type laggingWatcher struct{ kv.Watcher }

func (w laggingWatcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	event, err := w.Watcher.Next(ctx, progressInterval)
	if err == nil {
		time.Sleep(time.Second)
	}
	return event, err
}

func TestUnsubscribe_FollowsCountedMessages(t *testing.T) {
	for _, events := range []string{"''", "Ex"} {
		for command, last := range map[string]string{
			"UNSUBSCRIBE": `["unsubscribe" "news" 0]`, "UNSUBSCRIBE news": `["unsubscribe" "news" 0]`, "QUIT": "OK",
		} {
			redistest.Run(t, func(f *redistest.Fixture) {
				publisher := f.Connect()
				publisher.Do("CONFIG SET notify-keyspace-events " + events)
				f.Configure(func(o *redistest.Options) { o.Engine.Service = laggingWatches{o.Engine.Service} })
				subscriber := f.Connect()
				subscriber.Do("SUBSCRIBE news")

				require.Equal(f.T, "1", publisher.Do("PUBLISH news 1"))
				require.Equal(f.T, "1", publisher.Do("PUBLISH news 2"))
				require.Equal(f.T, `["message" "news" "1"]`, subscriber.Do(command))
				require.Equal(f.T, `["message" "news" "2"]`, subscriber.Read())
				require.Equal(f.T, last, subscriber.Read())
			})
		}
	}
}

// Celery reads no confirmation before it starts a task, whose result is published on the new channel.
func TestUnsubscribe_DelaysNoLaterSubscription(t *testing.T) {
	for _, tasks := range []int{1, server.MaxDrains} {
		redistest.Run(t, func(f *redistest.Fixture) {
			worker := f.Connect()
			f.Configure(func(o *redistest.Options) { o.Engine.Service = laggingWatches{o.Engine.Service} })
			caller := f.Connect()
			caller.Do("SUBSCRIBE 0")
			worker.Do("PUBLISH 0 result")

			start := time.Now()
			for i := range tasks {
				caller.Send(fmt.Sprintf("UNSUBSCRIBE %d\r\n", i))
				time.Sleep(time.Millisecond)
				caller.Send(fmt.Sprintf("SUBSCRIBE %d\r\n", i+1))
				time.Sleep(time.Millisecond)
				require.Equal(f.T, "1", worker.Do(fmt.Sprintf("PUBLISH %d result", i+1)))
			}
			require.Less(f.T, time.Since(start), time.Second, "the first UNSUBSCRIBE must still be waiting")

			for i := range tasks {
				require.Equal(f.T, fmt.Sprintf(`["message" "%d" "result"]`, i), caller.Read())
				require.Equal(f.T, fmt.Sprintf(`["unsubscribe" "%d" 0]`, i), caller.Read())
				require.Equal(f.T, fmt.Sprintf(`["subscribe" "%d" 1]`, i+1), caller.Read())
			}
			require.Equal(f.T, fmt.Sprintf(`["message" "%d" "result"]`, tasks), caller.Read())
		})
	}
}

func TestUnsubscribe_KeepsOrderAcrossChannels(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		publisher := f.Connect()
		f.Configure(func(o *redistest.Options) { o.Engine.Service = laggingWatches{o.Engine.Service} })
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE a", "SUBSCRIBE b")

		publisher.Do("PUBLISH b first", "PUBLISH a second")
		subscriber.Send("UNSUBSCRIBE a\r\n")
		require.Contains(f.T, subscriber.Read(), "first")
		require.Contains(f.T, subscriber.Read(), "second")
		require.Contains(f.T, subscriber.Read(), "unsubscribe")
	})
}

// stallWrites makes the writes of the fixture's first proxy wait for the given time from now.
func stallWrites(f *redistest.Fixture, duration time.Duration) {
	end := time.Now().Add(duration)
	f.Intercept(func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			time.Sleep(time.Until(end))
		}
		return nil
	})
}

func TestUnsubscribe_KeepsOrderWithinChannel(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		publisher, subscriber := f.AddProxy(0).Connect(), f.Connect()
		subscriber.Do("SUBSCRIBE a", "SUBSCRIBE c")
		stallWrites(f, time.Second)

		for _, command := range []string{"UNSUBSCRIBE a", "SUBSCRIBE n", "PUBLISH n x", "PUBLISH c first", "UNSUBSCRIBE c", "PUBLISH c second"} {
			if strings.HasPrefix(command, "PUBLISH") {
				publisher.Do(command)
			} else {
				subscriber.Send(command + "\r\n")
			}
			time.Sleep(5 * time.Millisecond)
		}

		for _, want := range []string{`"unsubscribe" "a"`, `"subscribe" "n"`, `"n" "x"`, "first", "second", `"unsubscribe" "c"`} {
			require.Contains(f.T, subscriber.Read(), want)
		}
	})
}

func TestSubscriptions_DelayNoInvalidation(t *testing.T) {
	for _, protocol := range []string{"2", "3"} {
		for _, command := range []string{"SUBSCRIBE b", "UNSUBSCRIBE a"} {
			t.Run(protocol+" "+command, func(t *testing.T) {
				redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
					writer, listener, reader := f.AddProxy(0).Connect(), f.Connect(), f.Connect()
					listener.Do("HELLO " + protocol)
					reader.Do("CLIENT TRACKING ON REDIRECT " + listener.Do("CLIENT ID"))
					listener.Do("SUBSCRIBE __redis__:invalidate", "SUBSCRIBE a")
					reader.Do("GET k")

					stallWrites(f, 4*time.Second)
					listener.Send(command + "\r\n")
					time.Sleep(5 * time.Millisecond)
					start := time.Now()
					writer.Do("SET k 1")

					require.Contains(f.T, listener.Read(), "invalidate")
					require.Less(f.T, time.Since(start), time.Second)
					require.Contains(f.T, listener.Read(), "subscribe")
					require.Contains(f.T, listener.Read(), "invalidate")
				})
			})
		}
	}
}

// Together, the messages exceed what a subscriber may be behind.
func TestUnsubscribe_KeepsSendingMessages(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		publisher := f.Connect()
		f.Configure(func(o *redistest.Options) { o.Engine.Service = laggingWatches{o.Engine.Service} })
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE a", "SUBSCRIBE b")

		const messages = 1500
		for range messages {
			require.Equal(f.T, "1", publisher.Do("PUBLISH b "+strings.Repeat("x", 15_000)))
		}
		subscriber.Send("UNSUBSCRIBE a\r\n")
		for range messages {
			require.True(f.T, strings.HasPrefix(subscriber.Read(), `["message" "b"`))
		}
		require.Contains(f.T, subscriber.Read(), "unsubscribe")
	})
}

func TestUnsubscribe_KeepsOrderInLongPipeline(t *testing.T) {
	for _, channels := range []int{1, server.MaxDrains + 2} {
		redistest.Run(t, func(f *redistest.Fixture) {
			var commands, want []string
			for i := range server.MaxDrains + 2 {
				commands = append(commands, fmt.Sprint("SUBSCRIBE ", i%channels), fmt.Sprint("UNSUBSCRIBE ", i%channels))
				want = append(want, fmt.Sprintf(`["subscribe" "%[1]d" 1]; ["unsubscribe" "%[1]d" 0]`, i%channels))
			}
			require.Equal(f.T, strings.Join(append(want, "0"), "; "), f.Connect().Do(append(commands, "PUBLISH 0 x")...))
		})
	}
}

func TestUnsubscribe_TakesOneReadWithoutMessages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE a", "SUBSCRIBE b", "SUBSCRIBE c")
		f.Connect().Do("SET other 1", "DEL other")

		start, reads := time.Now(), f.Reads.Load()
		subscriber.Do("UNSUBSCRIBE a", "UNSUBSCRIBE b")
		require.Zero(f.T, time.Since(start))
		require.Equal(f.T, reads+1, f.Reads.Load())
	})
}

// A publisher stores a message for later if PUBLISH reports no receiver.
func TestUnsubscribe_IsUncountedBeforeItsConfirmation(t *testing.T) {
	for subscribe, unsubscribe := range map[string]string{
		"SUBSCRIBE news": "UNSUBSCRIBE", "SUBSCRIBE news other": "UNSUBSCRIBE news", "PSUBSCRIBE n*": "PUNSUBSCRIBE", "subscribe news": "QUIT",
	} {
		t.Run(unsubscribe, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				publisher, subscriber := f.Connect(), f.AddProxy(5*time.Millisecond).Connect()
				subscriber.Do(subscribe)
				if strings.HasSuffix(subscribe, "other") {
					subscriber.Read()
				}

				// Each message that counts the subscriber reaches it before the confirmation.
				counted := make(chan int)
				go func() {
					count := 0
					for ; publisher.Do("PUBLISH news x") == "1"; count++ {
						time.Sleep(time.Millisecond)
					}
					counted <- count
				}()

				subscriber.Send(unsubscribe + "\r\n")
				received := 0
				for strings.Contains(subscriber.Read(), "message") {
					received++
				}
				f.Connect().Run("PUBLISH news x => 0")
				require.LessOrEqual(f.T, <-counted, received)
			})
		})
	}
}

func TestUnsubscribe_SharesWriteInPipeline(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var subscribes, unsubscribes []string
		for i := range 100 {
			subscribes = append(subscribes, fmt.Sprint("SUBSCRIBE ", i))
			unsubscribes = append(unsubscribes, fmt.Sprint("UNSUBSCRIBE ", i))
		}
		c := f.Connect()
		c.Do(append(subscribes, "SUBSCRIBE last")...)

		before := f.Commits.Load()
		require.Contains(f.T, c.Do(append(unsubscribes, "PING")...), `["unsubscribe" "99" 1]; ["pong" ""]`)
		require.EqualValues(f.T, 1, f.Commits.Load()-before)
	})
}

func TestUnsubscribe_IsConfirmedIfItCannotBeRecorded(t *testing.T) {
	for _, code := range []problem.Code{problem.Forbidden, problem.OutOfMemory} {
		redistest.Run(t, func(f *redistest.Fixture) {
			c := f.Connect()
			c.Do("SUBSCRIBE a", "SUBSCRIBE b")
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				if t.Writes() {
					return problem.Errorf(code, "rejected")
				}
				return nil
			})

			start := time.Now()
			c.Run(`UNSUBSCRIBE a => ["unsubscribe" "a" 1]`)
			c.Run(`UNSUBSCRIBE b => ["unsubscribe" "b" 0]`)
			require.Zero(f.T, time.Since(start))
		})
	}
}

// The proxy's last subscription ends while the cluster fails over.
func TestUnsubscribe_WaitsOutFailover(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		publisher, subscriber := f.AddProxy(0).Connect(), f.Connect()
		subscriber.Do("SUBSCRIBE ch")
		time.Sleep(100 * time.Millisecond)

		f.StartOutage(1500 * time.Millisecond)
		subscriber.Do("UNSUBSCRIBE ch")
		require.Equal(f.T, "0", publisher.Do("PUBLISH ch x"))
	})
}
