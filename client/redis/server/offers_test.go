package server_test

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/offer"
)

const oneWayDelay = 10 * time.Millisecond

// sharedClient is a client that the proxy has seen sending while it waited.
type sharedClient struct {
	*redistest.Client
	proxy *redistest.Proxy
}

func runShared(t *testing.T, test func(*redistest.Fixture, sharedClient)) {
	t.Helper()
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		proxy := f.AddProxy(oneWayDelay)
		c := sharedClient{proxy.Connect(), proxy}
		c.stream("RPUSH warm up", "DEL warm")
		proxy.TakeVerdicts()
		test(f, c)
	})
}

// stream sends a command each millisecond, and returns the replies and how long they took.
func (c sharedClient) stream(commands ...string) (string, time.Duration) {
	start := time.Now()
	var sender sync.WaitGroup
	defer sender.Wait()
	sender.Go(func() {
		for _, command := range commands {
			c.Send(command + "\r\n")
			time.Sleep(time.Millisecond)
		}
	})

	var replies []string
	for range commands {
		replies = append(replies, c.Read())
	}
	return strings.Join(replies, "; "), time.Since(start)
}

func TestSequence_DoesNotWaitForEarlierCommands(t *testing.T) {
	runShared(t, func(f *redistest.Fixture, c sharedClient) {
		replies, took := c.stream("SET k 1", "INCR k", "PING", "GET k", "RPUSH q job", "ECHO last")
		require.Equal(f.T, `OK; 2; PONG; "2"; 1; "last"`, replies)
		require.Less(f.T, took, 3*oneWayDelay)
		require.Equal(f.T, map[offer.Reason]int{offer.Complete: 4}, c.proxy.TakeVerdicts())

		c.stream("GET k", "GET k", "LLEN q")
		require.Empty(f.T, c.proxy.TakeVerdicts(), "reads stay local once no write is in flight")

		time.Sleep(2 * time.Second)
		c.Do("SET k 2")
		require.Empty(f.T, c.proxy.TakeVerdicts(), "a client that waits again gets native writes")
	})
}

func TestSequence_KeepsOrderAfterDecline(t *testing.T) {
	runShared(t, func(f *redistest.Fixture, c sharedClient) {
		const declined = `EVAL "redis.call('info') return redis.call('rpush', 'q', 'b')" 0`
		replies, _ := c.stream("RPUSH q a", declined, "RPUSH q c", "LRANGE q 0 -1", "DBSIZE", "RPUSH q d")
		require.Equal(f.T, `1; 2; 3; ["a" "b" "c"]; 1; 4`, replies)
		require.NotZero(f.T, c.proxy.TakeVerdicts()[offer.BrokenSequence])
	})
}

func TestSequence_PutsBackPopsOfClientThatHasLeft(t *testing.T) {
	runShared(t, func(f *redistest.Fixture, c sharedClient) {
		other := f.Connect()
		other.Do("RPUSH q a b c")
		for range 2 {
			c.Send("LPOP q\r\n")
			time.Sleep(time.Millisecond)
		}
		require.NoError(f.T, c.Conn.Close())

		time.Sleep(time.Second)
		require.Equal(f.T, 2, c.proxy.TakeVerdicts()[offer.Complete])
		require.Equal(f.T, `["a" "b" "c"]`, other.Do("LRANGE q 0 -1"))
	})
}

func TestSequence_OutlastsOutageOnlyIfClientStays(t *testing.T) {
	for stays, want := range map[bool]string{true: `["a" "b" "c"]`, false: "[]"} {
		runShared(t, func(f *redistest.Fixture, c sharedClient) {
			c.proxy.StartOutage(3 * time.Second)
			for _, element := range []string{"a", "b", "c"} {
				c.Send("RPUSH q " + element + "\r\n")
				time.Sleep(time.Millisecond)
			}

			if stays {
				require.Equal(f.T, []string{"1", "2", "3"}, []string{c.Read(), c.Read(), c.Read()})
			} else {
				require.NoError(f.T, c.Conn.Close())
			}
			time.Sleep(time.Minute)
			require.Equal(f.T, want, f.Connect().Do("LRANGE q 0 -1"))
		})
	}
}

func TestSequence_StopsReadingAtItsBounds(t *testing.T) {
	for pause, want := range map[time.Duration]int64{time.Microsecond: 32, 30 * time.Millisecond: 4} {
		runShared(t, func(f *redistest.Fixture, c sharedClient) {
			var sent atomic.Int64
			c.proxy.Intercept(func(_ context.Context, t *kv.Txn) error {
				sent.Add(int64(len(t.Then)))
				time.Sleep(5 * time.Second)
				return nil
			})
			var sender sync.WaitGroup
			defer sender.Wait()
			sender.Go(func() {
				for range 40 {
					c.Send("RPUSH q job\r\n")
					time.Sleep(pause)
				}
			})

			time.Sleep(time.Second)
			require.Equal(f.T, want, sent.Load())

			c.proxy.Intercept(nil)
			for i := range 40 {
				require.Equal(f.T, strconv.Itoa(i+1), c.Read())
			}
		})
	}
}
