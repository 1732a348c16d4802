package engine_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// queueKinds has the commands that wait for a job, and that add one.
var queueKinds = map[string]struct{ prepare, wait, add string }{
	"list":       {"PING", "BRPOP other q 0", "LPUSH q job"},
	"sorted set": {"PING", "BZPOPMIN q 0", "ZADD q 1 job"},
	"stream":     {"XGROUP CREATE q g $ MKSTREAM", "XREADGROUP GROUP g c BLOCK 0 NOACK STREAMS q >", "XADD q * a b"},
}

// startWorker calls onJob for each reply to a blocking command, until the test ends.
func startWorker(p *redistest.Proxy, wait string, onJob func()) {
	c := p.Connect()
	go func() {
		for {
			if _, err := fmt.Fprint(c.Conn, wait, "\r\n"); err != nil || c.Read() == "closed" {
				return
			}
			onJob()
		}
	}()
}

func TestBlocking_SharesSingleJobsBetweenProxies(t *testing.T) {
	const jobs = 60

	for name, kind := range queueKinds {
		for _, workers := range []int{1, 3} {
			redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
				producer := f.Connect()
				producer.Do(kind.prepare)
				served := make(chan int, jobs)
				for machine, p := range []*redistest.Proxy{f.Proxy, f.AddProxy(500 * time.Microsecond)} {
					for range workers {
						startWorker(p, kind.wait, func() { served <- machine })
					}
				}

				far := 0
				for range jobs {
					time.Sleep(100 * time.Millisecond)
					producer.Do(kind.add)
					far += <-served
				}
				require.InDelta(t, jobs/2, far, 2, "%s, %d workers", name, workers)
			})
		}
	}
}

// measureWaits returns how long each of 300 single jobs has waited for a lone proxy's worker.
func measureWaits(f *redistest.Fixture, prepare, wait, add string) (waits []time.Duration) {
	producer := f.Connect()
	producer.Do(prepare)
	served := make(chan time.Time, 1)
	startWorker(f.Proxy, wait, func() { served <- time.Now() })

	for range 300 {
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		producer.Do(add)
		waits = append(waits, (<-served).Sub(start).Round(time.Millisecond))
	}
	return waits
}

func TestBlocking_RarelyPausesLoneProxy(t *testing.T) {
	for name, kind := range queueKinds {
		redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
			waits := measureWaits(f, kind.prepare, kind.wait, kind.add)
			require.Equal(t, 3*time.Millisecond, slices.Max(waits), name)
			require.Len(t, slices.DeleteFunc(waits, func(d time.Duration) bool { return d == 0 }), 9, name)
		})
	}

	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		require.Zero(t, slices.Max(measureWaits(f, "PING", "XREAD BLOCK 0 STREAMS q $", "XADD q * a b")))
	})
}

// manyQueues returns the names of more queues than an offer can hold.
func manyQueues() (names []string) {
	for i := range 3500 {
		names = append(names, fmt.Sprint("queue:customer:", i))
	}
	return names
}

func TestBlocking_TriesOnlyFilledKeysOfHugePop(t *testing.T) {
	for pop, want := range map[string]string{
		"BLPOP @ 0":                    `["queue:customer:7" "a"]`,
		"BLMPOP 0 3500 @ LEFT COUNT 5": `["queue:customer:7" ["a"]]`,
	} {
		redistest.RunUnmixed(t, func(f *redistest.Fixture) {
			worker, producer := f.Connect(), f.AddProxy(0).Connect()
			worker.Run("SELECT 2 => OK")
			worker.Send(redistest.Encode(strings.Fields(strings.Replace(pop, "@", strings.Join(manyQueues(), " "), 1))...))
			time.Sleep(time.Second)

			// The first job is gone by the time that the worker tries it. The others arrive during that attempt.
			f.SetLatency(time.Millisecond)
			f.BytesRead.Store(0)
			producer.Do("SELECT 2", "RPUSH queue:customer:9 lost")
			time.Sleep(time.Microsecond)
			producer.Do("LPOP queue:customer:9", "RPUSH queue:customer:3000 b", "RPUSH queue:customer:7 a")

			require.Equal(t, want, worker.Read())
			require.Less(t, f.BytesRead.Load(), int64(5000))
			producer.Run("LLEN queue:customer:3000 => 1")
		})
	}
}

func TestBlocking_HugePopFindsJobBehindStolenOnes(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		worker, producer := f.Connect(), f.AddProxy(0).Connect()
		worker.Send(redistest.Encode(slices.Concat([]string{"BLPOP"}, manyQueues(), []string{"5"})...))
		time.Sleep(time.Second)

		// The first attempts lose all their keys on the way. By then, the watches have nothing more to report.
		filled, attempts := manyQueues()[1000:1300], 0
		f.SetLatency(time.Millisecond)
		f.Intercept(func(_ context.Context, txn *kv.Txn) error {
			attempts++
			for _, name := range filled {
				if attempts <= 3 && strings.Contains(txn.Then[0].Value, name) {
					f.Write(kv.Op{Kind: kv.OpDelete, Key: name})
				}
			}
			return nil
		})

		pushes := []string{"MULTI"}
		for _, name := range filled {
			pushes = append(pushes, "RPUSH "+name+" job")
		}
		producer.Do(append(pushes, "EXEC")...)
		require.Regexp(t, `^\["queue:customer:\d+" "job"\]$`, worker.Read())
		require.Equal(t, 4, attempts)
	})
}

func TestBlocking_HugePopKeepsOrderOfKeys(t *testing.T) {
	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		c := f.Connect()
		pop := func(timeout string) string {
			return c.Call(slices.Concat([]string{"BLPOP"}, manyQueues(), []string{timeout})...)
		}
		c.Do("RPUSH queue:customer:3400 last", "RPUSH queue:customer:20 first", "SET queue:customer:3499 text")

		require.Equal(t, "-ERR timeout is negative", pop("-1"))
		require.Equal(t, `["queue:customer:20" "first"]`, pop("1"))
		require.Equal(t, `["queue:customer:3400" "last"]`, pop("1"))
		require.Contains(t, pop("1"), "-WRONGTYPE")
		c.Do("DEL queue:customer:3499")
		require.Equal(t, "nil", pop("1"))
	})
}

func TestBlocking_KeepsWatchesAcrossTimeouts(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		c := f.Connect()
		pop := slices.Concat([]string{"BRPOP"}, manyQueues()[:1000], []string{"2"})
		require.Equal(t, "nil", c.Call(pop...))

		f.Reads.Store(0)
		for range 5 {
			require.Equal(t, "nil", c.Call(pop...))
		}
		require.EqualValues(t, 5, f.Reads.Load())
	})
}

func TestBlocking_EvictsWatchesThatNobodyAwaits(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		c, waiter := f.Connect(), f.Proxy.StartBlocked("BLPOP awaited 0")
		for _, prefix := range []string{"a", "b"} {
			pop := []string{"BLPOP"}
			for _, name := range manyQueues() {
				pop = append(pop, prefix+name)
			}
			require.Equal(t, "nil", c.Call(append(pop, "0.1")...))
		}

		c.Run("RPUSH awaited job => 1")
		require.Equal(t, `["awaited" "job"]`, waiter.Read())
	})
}
