package understudy

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func oneMonitor() []string { return []string{"m1"} }

func TestClient_BasicOperations(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		ctx := t.Context()
		_, err := f.Get(ctx, "a/ b")
		require.ErrorIs(t, err, ErrNotFound)
		require.Equal(t, problem.NotFound, problem.CodeOf(err))
		require.EqualError(t, err, `key "a/ b" not found`)

		first, err := f.Put(ctx, "a/ b", []byte("1"), IfAbsent())
		require.NoError(t, err)
		e, err := f.Get(ctx, "a/ b")
		require.NoError(t, err)
		require.Equal(t, Entry{Key: "a/ b", Value: []byte("1"), Revision: first}, e)

		// A failed precondition returns an error and changes nothing.
		_, err = f.Put(ctx, "a/ b", []byte("2"), IfAbsent())
		require.ErrorIs(t, err, ErrPrecondition)
		require.EqualError(t, err, `precondition failed for key "a/ b"`)
		_, err = f.Put(ctx, "none", []byte("2"), IfPresent())
		require.ErrorIs(t, err, ErrPrecondition)
		second, err := f.Put(ctx, "a/ b", []byte("\xff"), IfPresent(), IfRevision(7, first))
		require.NoError(t, err)
		require.Greater(t, second, first)
		require.ErrorIs(t, f.Delete(ctx, "a/ b", IfRevision(first)), ErrPrecondition)
		state, err := f.State(ctx)
		require.NoError(t, err)
		require.Equal(t, map[string]string{"a/ b": "\xff"}, state)
		require.NoError(t, f.Delete(ctx, "a/ b"))
		require.ErrorIs(t, f.Delete(ctx, "a/ b"), ErrNotFound)

		at, err := f.Update(ctx, map[string]*string{"x": new("<b>"), "y": new("2"), "none": nil})
		require.NoError(t, err)
		require.Equal(t, at, f.Revision())
		state, err = f.State(ctx, Session(at))
		require.NoError(t, err)
		require.Equal(t, map[string]string{"x": "<b>", "y": "2"}, state)
		_, err = f.State(ctx, Session(at+1))
		require.Equal(t, problem.Overloaded, problem.CodeOf(err), "the node has not reached this revision")

		// A transaction with a failed condition does not return an error.
		res, err := f.Txn(ctx, kv.Txn{
			If: []kv.Cond{kv.Absent("x")}, Else: []kv.Op{{Kind: kv.OpRange, End: kv.NoEnd}, {Kind: kv.OpDelete, Key: "y"}},
		})
		require.NoError(t, err)
		require.False(t, res.Succeeded)
		require.Len(t, res.Op(0).Entries, 2)
		require.Equal(t, 1, res.Op(1).Count)

		_, err = f.Put(ctx, "k", []byte("1"), IdempotencyKey("mine"))
		require.NoError(t, err)
		f.put("k")
		_, err = f.Put(ctx, "k", []byte("1"), IdempotencyKey("mine"))
		require.NoError(t, err)
		e, err = f.Get(ctx, "k", Stale())
		require.NoError(t, err)
		require.Equal(t, "k", string(e.Value), "it was applied once")
		require.Zero(t, f.monitors["m1"].forwarded.Load(), "no request was forwarded")
	})
}

// Every key is returned exactly once and in order, for any page size.
func TestList_Paginates(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		changes := map[string]*string{"a": new("")}
		var all []string
		for i := range 25 {
			key := fmt.Sprintf("b/%02d", i)
			changes[key] = new(key)
			all = append(all, key)
		}
		for _, key := range []string{"b", "c", "\U0010ffff"} {
			changes[key] = new("")
		}
		_, err := f.Update(t.Context(), changes)
		require.NoError(t, err)
		for _, limit := range []int{0, 1, 7, 24, 25, 26} {
			var got []string
			next, pages := "", 0
			for more := true; more; more = next != "" {
				var entries []Entry
				entries, next, err = f.List(t.Context(), "b/", next, limit)
				require.NoError(t, err)
				for _, e := range entries {
					require.Equal(t, e.Key, string(e.Value))
					got = append(got, e.Key)
				}
				pages++
			}
			require.Equal(t, all, got)
			if limit > 0 {
				require.Equal(t, (25+limit-1)/limit, pages)
			}
		}
		for after, want := range map[string]int{"": 29, "b": 27, "b/24": 2, "\U0010ffff": 0} {
			entries, _, err := f.List(t.Context(), "", after, 0)
			require.NoError(t, err)
			require.Len(t, entries, want, after)
		}
		entries, _, err := f.List(t.Context(), "b/", "c", 0)
		require.NoError(t, err)
		require.Empty(t, entries)
	})
}

func TestClient_ValidatesBeforeSending(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		for key, code := range map[string]problem.Code{"": problem.BadRequest, strings.Repeat("x", 8193): problem.TooLarge} {
			_, err := f.Put(t.Context(), key, nil)
			require.Equal(t, code, problem.CodeOf(err))
		}
		_, err := f.Put(t.Context(), "a", make([]byte, kv.MaxValue+1))
		require.Equal(t, problem.TooLarge, problem.CodeOf(err))
		_, err = f.Put(t.Context(), "a", nil, IdempotencyKey("us1.x"))
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		applied, _ := f.data.counts()
		require.Zero(t, applied)
	})
	for _, o := range []Options{
		{},
		{Monitors: []string{"http://m1:8080/v1"}},
		{Monitors: []string{"https://m1:8080"}},
		{Monitors: []string{"m1:8080", ":8080"}},
		{Monitors: []string{"m1:"}},
		{Monitors: []string{"m1:8080"}, RequestTimeout: -1},
	} {
		_, err := Open(o)
		require.Error(t, err)
	}
}

func TestClient_AppliesWritesOnceAcrossFailover(t *testing.T) {
	withFixture(t, []string{"m1", "m2", "m3"}, func(t *testing.T, f *fixture) {
		const writers, writes = 16, 50
		var all sync.WaitGroup
		for range writers {
			all.Go(func() {
				for range writes {
					_, err := f.Put(t.Context(), "k", []byte("v"))
					require.NoError(t, err)
					time.Sleep(10 * time.Millisecond)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)
		f.crash("a")
		time.Sleep(200 * time.Millisecond)
		f.failover("b")
		all.Wait()
		applied, _ := f.data.counts()
		require.Equal(t, writers*writes, applied)
	})
}

func TestClient_RetriesLostResponse(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		var lost atomic.Int32
		f.data.setHook(func(stage, node string) {
			if stage == "after" && lost.Add(1) <= 3 {
				f.net.Reset("client", node)
			}
		})
		f.put("k")
		applied, duplicates := f.data.counts()
		require.Equal(t, 1, applied)
		require.Equal(t, 3, duplicates)
	})
}

// If its revision is compacted, a paginated read restarts until the request timeout expires. A lost connection only
// repeats one page.
func TestState_RestartsInterruptedRead(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		changes := map[string]*string{}
		for i := range 4 {
			changes[fmt.Sprint(i)] = new(strings.Repeat("v", kv.MaxValue))
		}
		_, err := f.Update(t.Context(), changes)
		require.NoError(t, err)
		var pages atomic.Int32
		f.data.setHook(func(stage, node string) {
			if stage == "read" && pages.Add(1) == 3 {
				f.net.Reset("client", node)
			}
		})
		state, err := f.State(t.Context())
		require.NoError(t, err)
		require.Len(t, state, 4)
		require.EqualValues(t, 5, pages.Load())
		require.Len(t, state["3"], kv.MaxValue)

		synctest.Wait() // The interrupted request may still be running, and would take one of the failures below.
		pages.Store(10)
		f.data.compactedReads = 2
		state, err = f.State(t.Context())
		require.NoError(t, err)
		require.Len(t, state, 4)
		require.EqualValues(t, 10+2+2+4, pages.Load())

		f.data.compactedReads = 1 << 30
		f.Client.router.SetRequestTimeout(500 * time.Millisecond)
		start := time.Now()
		_, err = f.State(t.Context())
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.ErrorContains(t, err, "response was interrupted")
		require.InDelta(t, 0.5, time.Since(start).Seconds(), 0.1)
		require.Less(t, pages.Load(), int32(60), "retries are paced")
		f.data.compactedReads = 0
	})
}

// List can restart after a compaction, because it has not returned any entries yet.
func TestList_RestartsAfterCompaction(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		for i := range 4 {
			f.put(fmt.Sprint(i))
		}
		f.data.shortPages, f.data.compactedReads = true, 2
		entries, next, err := f.List(t.Context(), "", "", 3)
		require.NoError(t, err)
		require.Len(t, entries, 3)
		require.Equal(t, "2", next)
		require.Zero(t, f.data.compactedReads)

		f.data.compactedReads = 1
		_, _, err = f.List(t.Context(), "", "", 3, At(2))
		require.Equal(t, problem.Compacted, problem.CodeOf(err), "the caller requested this revision")
	})
}

func TestClient_RecoversFromSilentPartition(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.put("k")
		f.net.CutBoth("client", "a")
		start := time.Now()
		go func() {
			time.Sleep(2 * time.Second)
			f.failover("b")
		}()
		f.put("k")
		require.Less(t, time.Since(start), 2100*time.Millisecond)
	})
}

func TestClient_ReportsOutageCause(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.crash("a")
		_, err := f.Put(t.Context(), "k", []byte("v"))
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.ErrorContains(t, err, "primary a is unreachable: nothing listens at a:8081")
		require.Empty(t, RetryKey(err))

		f.crash("m1")
		time.Sleep(time.Second)
		_, err = f.Get(t.Context(), "k")
		require.ErrorContains(t, err, "nothing listens at m1:8080")
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestRetryKey_ResolvesUnknownOutcome(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.data.setHook(func(stage, node string) {
			if stage == "after" {
				f.net.CutBoth("client", node)
				f.net.CutBoth("m1", node)
			}
		})
		_, err := f.Put(t.Context(), "k", []byte("v"))
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		key := RetryKey(err)
		require.Contains(t, err.Error(), key)
		_, err = f.Put(t.Context(), "k", []byte("v"), IdempotencyKey(key))
		require.ErrorIs(t, err, ErrOutcomeUnknown, "the outcome is still unknown")
		require.Equal(t, key, RetryKey(err))
		f.data.setHook(nil)
		f.net.HealAll()
		_, err = f.Put(t.Context(), "k", []byte("v"), IdempotencyKey(key))
		require.NoError(t, err)
		applied, duplicates := f.data.counts()
		require.Equal(t, 1, applied)
		require.NotZero(t, duplicates)
	})
}

func TestClient_HonorsContext(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.put("k")
		release := make(chan struct{})
		f.data.setHook(func(string, string) { <-release })
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := f.Get(ctx, "k")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.ErrorContains(t, err, "waited for 1s: primary a did not respond in time")

		ctx, cancel = context.WithCancel(t.Context())
		go func() {
			time.Sleep(time.Second)
			cancel()
		}()
		_, err = f.Put(ctx, "k", nil)
		require.ErrorIs(t, err, context.Canceled)
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		require.NotEmpty(t, RetryKey(err))
		require.True(t, f.Client.router.HasRoute(), "cancellation does not invalidate the route")
		close(release)
		_, err = f.Put(ctx, "k", nil)
		require.ErrorIs(t, err, context.Canceled)
		require.ErrorContains(t, err, "the request was cancelled")
	})
}

func TestClose_CancelsInFlightRequests(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.put("k")
		release := make(chan struct{})
		unblock := sync.OnceFunc(func() { close(release) })
		defer unblock()
		errs := make(chan error, 3)
		go func() {
			for _, err := range f.Watch(t.Context(), "") {
				if err != nil {
					errs <- err
				}
			}
		}()
		synctest.Wait()
		f.data.setHook(func(string, string) { <-release })
		go func() {
			_, err := f.Put(t.Context(), "k", nil)
			errs <- err
		}()
		go func() {
			_, err := f.Get(t.Context(), "k")
			errs <- err
		}()
		time.Sleep(time.Second)
		start := time.Now()
		f.Close()
		unknown := 0
		for range 3 {
			err := <-errs
			require.ErrorIs(t, err, ErrClosed)
			require.ErrorContains(t, err, "client is closed")
			if errors.Is(err, ErrOutcomeUnknown) {
				unknown++
			}
		}
		require.Equal(t, 1, unknown, "the write may have been applied")
		require.Zero(t, time.Since(start))
		unblock()
		synctest.Wait()

		_, err := f.Get(t.Context(), "k")
		require.ErrorIs(t, err, ErrClosed)
		require.EqualError(t, err, "client is closed")
		for _, err = range f.Watch(t.Context(), "") {
			require.EqualError(t, err, "client is closed")
		}
		f.Close() // Close is idempotent
	})
}

func TestClose_ReturnsImmediatelyWithoutMonitor(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.net.PowerOff("m1")
		f.stop["m1"]()
		time.Sleep(time.Minute)
		start := time.Now()
		f.Close()
		require.Zero(t, time.Since(start))
	})
}

func TestMap_ResolvesName(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.crash("m1")
		f.monitors["m2"].createMap(7, "orders")
		orders, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		_, err = orders.Put(t.Context(), "k", nil)
		require.NoError(t, err)
		first, err := f.Map(t.Context(), "default")
		require.NoError(t, err)
		_, err = first.Put(t.Context(), "k", nil)
		require.NoError(t, err)
		f.put("k")
		require.Equal(t, 1, f.data.writeCount(7))
		require.Equal(t, 2, f.data.writeCount(0))

		start := time.Now()
		_, err = f.Map(t.Context(), "users")
		require.ErrorIs(t, err, ErrNoSuchMap)
		require.NotErrorIs(t, err, ErrNotFound)
		require.ErrorContains(t, err, `there is no map "users"`)
		require.Less(t, time.Since(start), time.Second)
		f.crash("m2")
		_, err = f.Map(t.Context(), "users")
		require.ErrorIs(t, err, ErrNoMonitor)
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
	})
}

// An application may call Map for every request, so Map must not start a new client each time.
func TestMap_ReusesClient(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.monitors["m1"].createMap(7, "orders")
		orders, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		second, err := f.Map(t.Context(), "orders")
		require.NoError(t, err)
		require.Same(t, orders, second)
		first, err := orders.Map(t.Context(), "default")
		require.NoError(t, err)
		require.Same(t, f.Client, first)
	})
}

// Requests to a deleted map fail immediately, even if it was deleted while the client was not connected to a monitor.
func TestMap_FailsFastAfterDeletion(t *testing.T) {
	for name, deleteMap := range map[string]func(f *fixture){
		"while connected": func(f *fixture) { f.monitors["m1"].deleteMap() },
		"while disconnected": func(f *fixture) {
			f.crash("m1")
			time.Sleep(time.Second)
			f.monitors["m1"].deleteMap()
			f.startMonitor("m1")
			time.Sleep(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
				f.monitors["m1"].createMap(7, "orders")
				orders, err := f.Map(t.Context(), "orders")
				require.NoError(t, err)
				_, err = orders.Put(t.Context(), "k", nil)
				require.NoError(t, err)
				deleteMap(f)
				time.Sleep(10 * time.Millisecond) // wait for the client to be notified
				start := time.Now()
				_, err = orders.Put(t.Context(), "k", nil)
				require.ErrorIs(t, err, ErrNoSuchMap)
				require.ErrorContains(t, err, "nothing was applied: map orders was deleted")
				_, err = orders.Get(t.Context(), "k")
				require.ErrorContains(t, err, "map orders was deleted")
				for _, err = range orders.Watch(t.Context(), "") {
					require.ErrorContains(t, err, "map orders was deleted")
					require.ErrorIs(t, err, ErrNoSuchMap)
				}
				require.Zero(t, time.Since(start))
				f.put("k")
			})
		})
	}
}

func TestClose_BoundsWaitForHungMonitor(t *testing.T) {
	for failed, want := range []time.Duration{0, 250 * time.Millisecond} {
		withFixture(t, []string{"m1"}, func(t *testing.T, f *fixture) {
			f.put("k")
			if failed > 0 {
				f.crash("a")
				ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
				defer cancel()
				_, err := f.Get(ctx, "k")
				require.Error(t, err)
			}

			f.net.Freeze("m1")
			start := time.Now()
			f.Close()
			require.Equal(t, want, time.Since(start))
		})
	}
}

func TestDeletePrefix_DeletesOnlyMatchingKeys(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		for _, key := range []string{"a/1", "a/2", "a0"} {
			f.put(key)
		}

		_, err := f.DeletePrefix(t.Context(), "")
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))

		for _, want := range []int{2, 0} {
			count, err := f.DeletePrefix(t.Context(), "a/")
			require.NoError(t, err)
			require.Equal(t, want, count)
		}
		_, err = f.Get(t.Context(), "a0")
		require.NoError(t, err)
	})
}
