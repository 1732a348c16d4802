package understudytest_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// TestFakeCluster_MatchesRealCluster in deploy/test/integration compares the responses with those of real daemons.

func TestCluster_StartsEmpty(t *testing.T) {
	for range 2 {
		revision, err := understudytest.New(t).Put(t.Context(), "name", []byte("Ada"), understudy.IfAbsent())
		require.NoError(t, err)
		require.EqualValues(t, 2, revision)
	}
}

// Each write is applied and observed exactly once, regardless of injected faults.
func TestFaults_AreTransparentToClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const writes = 200
		cluster := understudytest.NewCluster(t)
		c := cluster.Client()
		var work sync.WaitGroup
		defer work.Wait()
		work.Go(func() {
			for range 20 {
				for _, fault := range []func(){cluster.Failover, cluster.LoseResponse, cluster.HangAfterWrite, cluster.Resume, cluster.Hang, cluster.Resume} {
					time.Sleep(70 * time.Millisecond)
					fault()
				}
			}
		})
		work.Go(func() {
			for i := range writes {
				if _, err := c.Put(t.Context(), "n", []byte(strconv.Itoa(i))); err != nil {
					t.Error(err)
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
		seen := 0
		for event, err := range c.Watch(t.Context(), "", understudy.Since(1)) {
			require.NoError(t, err)
			require.Equal(t, []understudy.Change{{Key: "n", Value: []byte(strconv.Itoa(seen)), Revision: understudy.Revision(seen + 2)}}, event.Changes)
			seen++
			if seen == writes {
				break
			}
		}
	})
}

func TestTTL_NeverExpiresEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t)
		for range 10 {
			time.Sleep(33 * time.Millisecond) // vary the phase relative to the clock's ticks
			revision, err := c.Put(t.Context(), "a", nil, understudy.TTL(time.Second))
			require.NoError(t, err)
			start := time.Now()
			for event, err := range c.Watch(t.Context(), "a", understudy.Since(revision)) {
				require.NoError(t, err)
				require.True(t, event.Changes[0].Deleted)
				break
			}
			require.WithinRange(t, time.Now(), start.Add(time.Second), start.Add(1500*time.Millisecond))
		}
	})
}

// The failovers are more frequent than the TTL. The key's TTL counts from the first checkpoint.
func TestTTL_ExpiresDespiteFailovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c := cluster.Client()
		_, err := c.Put(t.Context(), "a", nil, understudy.TTL(100*time.Second))
		require.NoError(t, err)
		for _, want := range []error{nil, nil, understudy.ErrNotFound} {
			time.Sleep(45 * time.Second)
			cluster.Failover()
			_, err = c.Get(t.Context(), "a")
			require.ErrorIs(t, err, want)
		}
	})
}

func TestCluster_RetainsHistoryAndResponsesForTenMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t)
		put := func(key string) understudy.Revision {
			revision, err := c.Put(t.Context(), "a", nil, understudy.IdempotencyKey(key))
			require.NoError(t, err)
			return revision
		}
		first, _ := put("first"), put("second")
		time.Sleep(10*time.Minute - time.Second)
		_, err := c.Get(t.Context(), "a", understudy.At(first))
		require.NoError(t, err)
		require.Equal(t, first, put("first"))

		time.Sleep(time.Minute)
		_, err = c.Get(t.Context(), "a", understudy.At(first))
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
		require.Greater(t, put("first"), first)
	})
}

func TestCreateMap_EnforcesLimit(t *testing.T) {
	cluster := understudytest.NewCluster(t)
	for i := 1; i < protocol.MaxMaps; i++ {
		require.NoError(t, cluster.CreateMap(fmt.Sprint("m", i)))
	}
	require.ErrorContains(t, cluster.CreateMap("more"), "maps reached")
	require.NoError(t, cluster.DeleteMap("m1"))
	require.NoError(t, cluster.CreateMap("more"))
	more, err := cluster.Client().Map(t.Context(), "more")
	require.NoError(t, err)
	_, err = more.Put(t.Context(), "a", nil)
	require.NoError(t, err)
}

// A test may finish at any time. synctest detects leaked goroutines.
func TestClose_DoesNotBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		client, err := understudy.Open(cluster.Options())
		require.NoError(t, err)
		defer client.Close()
		_, err = client.Put(t.Context(), "a", nil)
		require.NoError(t, err)
		cluster.Hang()
		done := make(chan error)
		go func() {
			_, err := cluster.Client().Get(t.Context(), "a")
			done <- err
		}()
		time.Sleep(time.Second)
		start := time.Now()
		cluster.Close()
		require.Less(t, time.Since(start), 100*time.Millisecond)
		require.ErrorIs(t, <-done, understudy.ErrClosed)
	})
}

func TestFaults_OverHTTP(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := understudytest.NewCluster(t).Options()
		client := http.Client{Transport: &http.Transport{DialContext: o.Dial, DisableKeepAlives: true}}
		send := func(method, path, key string) string {
			req, err := http.NewRequestWithContext(t.Context(), method, "http://"+o.Monitors[0]+path, strings.NewReader(""))
			require.NoError(t, err)
			if key != "" {
				req.Header.Set("Idempotency-Key", key)
			}
			res, err := client.Do(req)
			if err != nil {
				return "no response"
			}
			defer res.Body.Close()
			return strings.TrimSpace(fmt.Sprint(res.StatusCode, " ", res.Header.Get("ETag"), " ", res.Header.Get("Understudy-Node")))
		}
		for _, step := range []struct{ fault, key, response string }{
			{"resume", "a", `204 "2" app1`},
			{"failover", "b", `204 "3" app2`},
			{"lose-answer", "c", "no response"},
			{"resume", "c", `204 "4" app2`},
			{"hang", "d", "503  memory"},
			{"resume", "e", `204 "5" app2`},
			{"hang-after-write", "f", "504  memory"},
			{"resume", "g", `204 "7" app2`},
			{"resume", "f", `204 "6" app2`},
		} {
			require.Equal(t, "204", send(http.MethodPost, "/v1/faults/"+step.fault, ""))
			require.Equal(t, step.response, send(http.MethodPut, "/v1/kv/name", step.key), step)
		}
		require.Equal(t, "404  memory", send(http.MethodPost, "/v1/faults/burn", ""))
	})
}

// This also applies to a client's first write, which takes two attempts.
func TestHangAfterWrite_CausesUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c := cluster.Client()
		cluster.HangAfterWrite()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, unknown := c.Put(ctx, "order", nil, understudy.IfAbsent())
		require.ErrorIs(t, unknown, understudy.ErrOutcomeUnknown)
		_, err := c.Put(t.Context(), "other", nil)
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		cluster.Resume()
		revision, err := c.Put(t.Context(), "order", nil, understudy.IfAbsent(), understudy.IdempotencyKey(understudy.RetryKey(unknown)))
		require.NoError(t, err)
		require.EqualValues(t, 2, revision)
	})
}

// A conditional put with a TTL is applied, but its response is lost in a failover. Another client uses the key before
// the retry. The put fails only if it could be a lock that has expired.
func TestTTL_LateResponse(t *testing.T) {
	const ttl = 5 * time.Second
	type step func(*testing.T, *understudy.Client)
	put := func(options ...understudy.PutOption) step {
		return func(t *testing.T, c *understudy.Client) {
			_, err := c.Put(t.Context(), "k", []byte("other"), options...)
			require.NoError(t, err)
		}
	}
	wait := func(d time.Duration) step { return func(*testing.T, *understudy.Client) { time.Sleep(d) } }
	remove := func(t *testing.T, c *understudy.Client) { require.NoError(t, c.Delete(t.Context(), "k")) }
	replace, acquire := put(understudy.IfRevision(2), understudy.TTL(time.Hour)), put(understudy.IfAbsent(), understudy.TTL(ttl))

	const expired = problem.LeaseNotFound
	for name, tc := range map[string]struct {
		steps         []step
		plain, ownKey problem.Code // without and with an idempotency key, which an earlier request may have used
	}{
		"untouched":              {},
		"replaced":               {steps: []step{replace}},
		"replaced without TTL":   {steps: []step{put()}},
		"replaced long ago":      {steps: []step{replace, wait(2 * ttl)}},
		"deleted":                {[]step{remove}, "", expired},
		"deleted, then acquired": {[]step{remove, acquire, wait(ttl - time.Second)}, "", expired},
		"expired":                {[]step{wait(2 * ttl)}, expired, expired},
		"expired, then acquired": {[]step{wait(ttl + 3*time.Second), acquire}, expired, expired},
	} {
		for key, want := range map[string]problem.Code{"": tc.plain, "own": tc.ownKey} {
			t.Run(name+"/"+key, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cluster := understudytest.NewCluster(t)
					o, reachable := cluster.Options(), make(chan struct{})
					dial, partitioned := o.Dial, make(chan struct{})
					o.RequestTimeout, o.Dial = time.Minute, func(ctx context.Context, network, address string) (net.Conn, error) {
						select {
						case <-partitioned:
							select {
							case <-reachable:
							case <-ctx.Done():
							}
						default:
						}
						return dial(ctx, network, address)
					}
					c, err := understudy.Open(o)
					require.NoError(t, err)
					defer c.Close()
					require.ErrorIs(t, c.Delete(t.Context(), "k"), understudy.ErrNotFound) // establishes the connection
					close(partitioned)

					var id understudy.WriteOption
					if key != "" {
						id = understudy.IdempotencyKey(key)
					}
					cluster.LoseResponse()
					var putting sync.WaitGroup
					var revision understudy.Revision
					putting.Go(func() {
						revision, err = c.Put(t.Context(), "k", nil, understudy.IfAbsent(), understudy.TTL(ttl), id)
					})
					synctest.Wait()
					cluster.Failover()
					for _, step := range tc.steps {
						step(t, cluster.Client())
					}
					close(reachable)
					putting.Wait()
					if want != "" {
						require.Equal(t, want, problem.CodeOf(err))
						require.ErrorContains(t, err, "the write was applied at revision 2")
						return
					}
					require.NoError(t, err)
					require.EqualValues(t, 2, revision)
				})
			})
		}
	}
}

// An oversized response is cached without its results. Replaying it must not create a second lock holder.
func TestTTL_TruncatedDuplicateResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c, changes := cluster.Client(), []kv.Op{understudy.PutFor("lock", nil, time.Second)}
		for i := range 30_000 {
			changes = append(changes, understudy.Delete(strconv.Itoa(i)))
		}
		changes = append(changes, kv.Op{Kind: kv.OpRange, Key: "lock"}) // Without any result, nothing is truncated.
		acquire := understudy.If(understudy.Absent("lock")).Then(changes...)
		_, err := c.Txn(t.Context(), acquire, understudy.IdempotencyKey("first"))
		require.NoError(t, err)
		time.Sleep(5 * time.Second)

		cluster.LoseResponse()
		second, err := c.Txn(t.Context(), acquire)
		require.NoError(t, err, "the lease is too recent to have expired")
		require.True(t, second.Succeeded && second.Truncated)
		_, err = c.Txn(t.Context(), acquire, understudy.IdempotencyKey("first"))
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(err))
	})
}
