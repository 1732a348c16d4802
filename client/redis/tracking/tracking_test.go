package tracking_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/tracking"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
)

// faultyWatches counts a proxy's open watches, and can make them fail or look idle.
type faultyWatches struct {
	kv.Service
	open             atomic.Int64
	isIdle, isBroken atomic.Bool
}

func (s *faultyWatches) Watch(ctx context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
	w, err := s.Service.Watch(ctx, r)
	s.open.Add(1)
	return faultyWatch{w, s}, err
}

type faultyWatch struct {
	kv.Watcher
	*faultyWatches
}

func (w faultyWatch) Next(ctx context.Context, interval time.Duration) (kv.Event, error) {
	event, err := w.Watcher.Next(ctx, interval)
	switch {
	case w.isBroken.Load():
		return kv.Event{}, problem.Errorf(problem.Compacted, "compacted")
	case w.isIdle.Load():
		return kv.Event{}, wake.Sleep(ctx, interval)
	}
	return event, err
}

func (w faultyWatch) Close() {
	w.open.Add(-1)
	w.Watcher.Close()
}

func run(t *testing.T, test func(f *redistest.Fixture, watches *faultyWatches)) {
	t.Helper()
	redistest.Run(t, func(f *redistest.Fixture) {
		watches := new(faultyWatches)
		f.Configure(func(o *redistest.Options) {
			watches.Service = o.Engine.Service
			o.Engine.Service = watches
		})
		test(f, watches)
	})
}

// settledClient waits after each reply until the proxy is idle. A write that raced with the confirmation of a read would
// cause a second invalidation, which is correct but unpredictable.
type settledClient struct{ *redistest.Client }

func (c settledClient) Do(commands ...string) string {
	defer synctest.Wait()
	return c.Client.Do(commands...)
}

func (c settledClient) Call(args ...string) string {
	defer synctest.Wait()
	return c.Client.Call(args...)
}

// connect returns a RESP3 client that has turned tracking on.
func connect(f *redistest.Fixture, options string) settledClient {
	c := settledClient{f.Connect()}
	require.NoError(f.T, c.Conn.SetDeadline(time.Now().Add(time.Hour)))
	c.Do("HELLO 3")
	require.Equal(f.T, "OK", c.Do("CLIENT TRACKING ON "+options))
	return c
}

// requireInvalidated requires that exactly these invalidations are waiting for a RESP3 client.
func requireInvalidated(c settledClient, names ...string) {
	c.T.Helper()
	synctest.Wait()
	c.Send("PING\r\n")
	for _, name := range names {
		require.Equal(c.T, fmt.Sprintf(`["invalidate" [%q]]`, name), c.Read())
	}
	require.Equal(c.T, "PONG", c.Read())
}

func TestTracking_ReportsChangesOfOtherProxies(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		c, other := connect(f, ""), f.AddProxy(0).Connect()
		for _, db := range []string{"0", "1", "15"} {
			c.Do("SELECT " + db)
			other.Do("SELECT " + db)

			for _, key := range []string{"a", "z"} {
				for _, change := range []string{"SET @ 1", "EXPIRE @ 100", "DEL @", "HSET @ f v", "RENAME @ renamed"} {
					c.Do("TYPE " + key)
					other.Do("SET unrelated 1")
					requireInvalidated(c)

					other.Do(strings.ReplaceAll(change, "@", key))
					requireInvalidated(c, key)
				}

				other.Do("SET " + key + " 2")
				requireInvalidated(c)
			}
		}
	})
}

func TestTracking_OptInCoversOneCommandOrTransaction(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		c := connect(f, "OPTIN")
		c.Do("GET a", "CLIENT CACHING YES", "GET b", "GET c", "CLIENT CACHING YES", "MULTI", "PTTL d", "GET e", "EXEC", "GET f",
			"CLIENT CACHING YES", `EVAL_RO "return redis.call('get', KEYS[1])" 1 g`)

		f.Connect().Do("MSET a 1 b 1 b 1 c 1 d 1 e 1 f 1 g 1")
		requireInvalidated(c, "b", "d", "e", "g")
	})
}

func TestTracking_OptOutExemptsOneCommandOrTransaction(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		c := connect(f, "OPTOUT")
		require.Regexp(f.T, "^-ERR", c.Do("CLIENT CACHING YES"))
		c.Do("GET a", "CLIENT CACHING NO", "GET b", "GET c", "CLIENT CACHING NO", "MULTI", "GET d", "GET e", "EXEC", "GET f")

		f.Connect().Do("MSET a 1 b 1 c 1 d 1 e 1 f 1")
		requireInvalidated(c, "a", "c", "f")
	})
}

func TestTracking_LocalWriteNeedsNoWatch(t *testing.T) {
	run(t, func(f *redistest.Fixture, watches *faultyWatches) {
		watches.isIdle.Store(true)
		writer, reader := connect(f, "NOLOOP"), connect(f, "")
		for _, write := range []string{"SET k 1", "FLUSHDB"} {
			writer.Do("SELECT 1", "GET k")
			reader.Do("SELECT 1", "GET k")

			require.Equal(f.T, `["invalidate" ["k"]]`, writer.Do(write))
			require.Equal(f.T, "OK", writer.Read())
			requireInvalidated(reader, "k")
		}
	})
}

// The key changes while the response to its read is on the way to the proxy.
func TestTracking_RepeatsOvertakingInvalidation(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		c := connect(f, "")
		c.Do("GET a")

		f.SetLatency(10 * time.Millisecond)
		c.Send("GET k\r\n")
		time.Sleep(15 * time.Millisecond)
		f.Write(executor.PutOp("k", "new", 0))

		require.Equal(f.T, `["invalidate" ["k"]]`, c.Read())
		require.Equal(f.T, "nil", c.Read())
		requireInvalidated(c, "k")
	})
}

func TestTracking_InvalidatesWhenInDoubt(t *testing.T) {
	for name, fault := range map[string]func(*redistest.Fixture, *faultyWatches){
		"idle watch":   func(_ *redistest.Fixture, w *faultyWatches) { w.isIdle.Store(true) },
		"failed watch": func(_ *redistest.Fixture, w *faultyWatches) { w.isBroken.Store(true) },
		"outage":       func(f *redistest.Fixture, _ *faultyWatches) { f.StartOutage(time.Minute) },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *redistest.Fixture, watches *faultyWatches) {
				c := connect(f, "")
				c.Do("MGET a b")
				f.StartOutage(2 * time.Second)
				time.Sleep(time.Minute)
				requireInvalidated(c)

				fault(f, watches)
				f.Write(executor.PutOp("other", "1", 0))
				time.Sleep(tracking.MaxLag)
				requireInvalidated(c, "a", "b")
				require.Contains(f.T, f.Log(), "failed to watch their keys")
			})
		})
	}
}

func TestTracking_WatchesOnlyWhileKeysAreCached(t *testing.T) {
	run(t, func(f *redistest.Fixture, watches *faultyWatches) {
		requireWatches := func(want int64) {
			time.Sleep(3 * time.Second)
			require.Equal(f.T, want, watches.open.Load())
		}

		first, second := connect(f, "OPTIN"), connect(f, "")
		first.Do("GET a")
		second.Do("SET a 1")
		requireWatches(0)

		first.Do("CLIENT CACHING YES", "GET a")
		second.Do("GET a", "SELECT 1", "GET a")
		requireWatches(2)

		require.NoError(f.T, second.Conn.Close())
		requireWatches(1)
		first.Run("CLIENT TRACKING OFF => OK")
		requireWatches(0)
	})
}

func TestTracking_Redirects(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		listener := f.Connect()
		require.NoError(f.T, listener.Conn.SetDeadline(time.Now().Add(time.Hour)))
		redirect := "REDIRECT " + listener.Do("CLIENT ID")
		first, second := connect(f, redirect), connect(f, redirect)

		// In RESP2, only a subscriber can tell a message from a reply.
		first.Do("GET a")
		first.Do("SET a 1")
		listener.Run(`SUBSCRIBE __redis__:invalidate => ["subscribe"...`)
		require.Equal(f.T, `["message" "__redis__:invalidate" ["a"]]`, listener.Read())

		first.Do("MGET b c")
		f.Write(executor.PutOp("b", "1", 0))
		require.Equal(f.T, `["message" "__redis__:invalidate" ["b"]]`, listener.Read())
		require.NoError(f.T, first.Conn.Close())
		require.Equal(f.T, `["message" "__redis__:invalidate" ["c"]]`, listener.Read())

		start := time.Now()
		require.NoError(f.T, listener.Conn.Close())
		require.Equal(f.T, "closed", second.Read())
		require.Zero(f.T, time.Since(start))
		f.Connect().Run("CLIENT TRACKING ON " + redirect + " => -ERR The client ID you want redirect to does not exist")
	})
}

func TestTracking_RejectionChangesNothing(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		c := connect(f, "")
		c.Run(`
			GET k => nil
			CLIENT TRACKING => -ERR wrong number...
			CLIENT TRACKING MAYBE => -ERR syntax error
			CLIENT TRACKING OFF NOW => -ERR syntax error
			CLIENT TRACKING ON REDIRECT => -ERR syntax error
			CLIENT TRACKING ON REDIRECT x => -ERR value is not an integer...
			CLIENT TRACKING ON REDIRECT 7 REDIRECT 8 => -ERR A client can only redirect...
			CLIENT TRACKING ON BCAST => -UNSUPPORTED...
			CLIENT TRACKING ON PREFIX a => -UNSUPPORTED...
			CLIENT TRACKING ON OPTIN OPTOUT => -ERR You can't use both...
			CLIENT CACHING YES => -ERR CLIENT CACHING takes only...`)

		f.Write(executor.PutOp("k", "1", 0))
		requireInvalidated(c, "k")
	})
}

// The listener's unread invalidations exceed 16 MiB.
func TestTracking_StalledListenerDelaysNobody(t *testing.T) {
	testsize.FullOnly(t)
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		stalled := connect(f, "")
		reader, healthy, writer := connect(f, "REDIRECT "+stalled.Do("CLIENT ID")), connect(f, ""), f.Connect()
		healthy.Do("GET k")

		key := strings.Repeat("k", kv.MaxKey)
		start := time.Now()
		for i := 0; !strings.Contains(f.Log(), "too many unread messages"); i++ {
			require.Less(f.T, i, 2100)
			reader.Call("GET", key)
			writer.Call("DEL", key)
		}

		writer.Do("SET k 1")
		requireInvalidated(healthy, "k")
		require.Less(f.T, time.Since(start), time.Millisecond)
		require.Equal(f.T, "closed", stalled.Read())
	})
}

func TestTracking_EvictsOnlyAboveLimit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		table := tracking.NewTable(f.Map, 2*(tracking.EntryBytes+1), zerolog.Nop())
		defer table.Close()

		var invalidated []string
		c := &tracking.Client{ID: 1, Notify: func(names []string) { invalidated = append(invalidated, names...) }}
		for _, key := range []string{"a", "b", "b", "c"} {
			require.Empty(f.T, invalidated)
			require.NoError(f.T, table.Track(f.T.Context(), protocol.DefaultMap, c, slices.Values([]string{key})))
		}
		require.Len(f.T, invalidated, 1)

		table.InvalidateAll()
		require.ElementsMatch(f.T, []string{"a", "b", "c"}, invalidated)
		require.Zero(f.T, table.Bytes())
	})
}

func TestTracking_DisconnectsListenerThatMissedTooMuch(t *testing.T) {
	const framing = 57 // of each invalidation
	for size, want := range map[int]string{16<<10 - 1: "subscribe", 16 << 10: "subscribe", 16<<10 + 1: "closed"} {
		run(t, func(f *redistest.Fixture, _ *faultyWatches) {
			listener := f.Connect()
			c := connect(f, "REDIRECT "+listener.Do("CLIENT ID"))
			for _, part := range []int{size / 2, size - size/2} {
				key := strings.Repeat("k", part-framing)
				c.Call("GET", key)
				c.Call("DEL", key)
			}

			listener.Send("SUBSCRIBE __redis__:invalidate\r\n")
			synctest.Wait()
			require.Contains(f.T, listener.Read(), want)
		})
	}
}

func TestTracking_FlushInvalidatesSeveralBatches(t *testing.T) {
	run(t, func(f *redistest.Fixture, _ *faultyWatches) {
		var keys []string
		for i := range 2001 {
			keys = append(keys, fmt.Sprintf("%04d", i))
		}

		c := connect(f, "")
		c.Do("SELECT 1")
		c.Call(append([]string{"EXISTS"}, keys...)...)
		f.Connect().Do("SELECT 1", "FLUSHDB")
		requireInvalidated(c, keys...)
	})
}

func TestTracking_UnreadRepliesDoNotDisconnect(t *testing.T) {
	testsize.FullOnly(t)
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Server.Memory = 512 << 20 })
		f.Write(executor.PutOp("page", strings.Repeat("v", 100<<10), 0))

		c := connect(f, "")
		c.Do("GET k")
		c.Send(strings.Repeat("GET page\r\n", 300))
		time.Sleep(100 * time.Millisecond)
		f.Connect().Do("SET k 1")

		for range 301 {
			require.NotEqual(f.T, "closed", c.Read())
		}
	})
}

func TestTracking_InvalidatesResultOfUndeclaredKeys(t *testing.T) {
	const indirect = `"return redis.call('GET', 'price:' .. redis.call('GET', 'current'))"`

	for command, want := range map[string][]string{
		`EVAL_RO "return redis.call('GET', KEYS[1])" 1 current`: nil,
		"EVAL_RO " + indirect + " 1 current":                    {"current", "price:v1"},
		"EVAL " + indirect + " 0":                               {"current", "price:v1"},
		`EVAL_RO "return redis.call('GET', 'price:v1')" 0`:      {"price:v1"},
		"SORT_RO versions ALPHA GET price:*":                    {"versions", "price:v1"},
	} {
		t.Run(command, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := f.Connect()
				c.Do("MSET current v1 price:v1 10", "RPUSH versions v1", "HELLO 3", "CLIENT TRACKING ON")
				require.NotContains(f.T, c.Do(command), "invalidate")

				var invalidated []string
				for r := c.Do("PING"); r != "PONG"; r = c.Read() {
					invalidated = append(invalidated, strings.Split(r, `"`)[3])
				}
				require.ElementsMatch(f.T, want, invalidated)
			})
		})
	}
}
