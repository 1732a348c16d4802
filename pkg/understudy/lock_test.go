package understudy_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	u "understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

// lockFixture is an in-memory cluster with one client, in virtual time.
type lockFixture struct {
	*understudytest.Cluster
	t *testing.T
	c *u.Client
}

func withLocks(t *testing.T, test func(*testing.T, lockFixture)) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		test(t, lockFixture{cluster, t, cluster.Client()})
	})
}

func (l lockFixture) lock(options ...u.LockOption) *u.Lock {
	lock, err := l.c.Lock(l.t.Context(), "job", options...)
	require.NoError(l.t, err)
	return lock
}

func (l lockFixture) writesUnder(lock *u.Lock) bool {
	res, err := l.c.Txn(l.t.Context(), u.If(lock.Held()).Then(u.Delete("result")))
	require.NoError(l.t, err)
	return res.Succeeded
}

// requireEmpty asserts that the map has no keys or leases.
func (l lockFixture) requireEmpty() {
	state, err := l.c.State(l.t.Context())
	require.NoError(l.t, err)
	require.Empty(l.t, state)
	service, end := l.c.Service(protocol.DefaultMap)
	defer end()
	res, err := service.Lease(l.t.Context(), &kv.LeaseRequest{Map: protocol.DefaultMap})
	require.NoError(l.t, err)
	require.Empty(l.t, res.Leases)
}

func TestLock_PassesToWaiterOnUnlock(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		ctx, cancel := context.WithCancel(t.Context())
		first, err := f.c.TryLock(ctx, "job", u.LockHolder("ann"), u.LockTTL(u.MinLockTTL))
		require.NoError(t, err)
		cancel() // This only cancels the acquisition.
		_, err = f.c.TryLock(t.Context(), "job")
		require.ErrorIs(t, err, u.ErrLocked)
		require.ErrorContains(t, err, `lock "job" is held: "ann" is ahead`)

		f.Failover()
		time.AfterFunc(8*time.Second, func() { _ = first.Unlock() })
		start := time.Now()
		var reported []string
		second := f.lock(u.LockOnWait(func(ahead string) { reported = append(reported, ahead) }))
		require.Equal(t, 8*time.Second, time.Since(start))
		require.Len(t, reported, 1)
		require.Equal(t, context.Canceled, context.Cause(first.Context()))
		require.Greater(t, second.Revision(), first.Revision())
		require.False(t, f.writesUnder(first))
		require.True(t, f.writesUnder(second))
		require.NoError(t, first.Unlock())
		require.NoError(t, second.Context().Err())
		require.NoError(t, second.Unlock())
		f.requireEmpty()
	})
}

func TestLock_WaitTimesOut(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		f.Failover()
		holder := f.lock(u.LockWait(time.Nanosecond)) // A free lock is acquired even if the responses take longer.
		start := time.Now()
		_, err := f.c.Lock(t.Context(), "job", u.LockWait(2*time.Second))
		require.ErrorIs(t, err, u.ErrLocked)
		require.ErrorContains(t, err, "still held after 2s")
		require.Equal(t, 2*time.Second, time.Since(start))
		require.NoError(t, holder.Unlock())
		f.requireEmpty()

		f.lock()
		time.AfterFunc(time.Second, f.Hang)
		_, err = f.c.Lock(t.Context(), "job", u.LockWait(2*time.Second), u.LockTTL(u.MaxLockTTL))
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.NotErrorIs(t, err, u.ErrLocked)
		require.Less(t, time.Since(start), 16*time.Second, "one request timeout plus the release")
	})
}

func TestLock_KeyWithoutLeaseIsNotHolder(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		_, err := f.c.Put(t.Context(), "job/data", nil)
		require.NoError(t, err)
		_, err = f.c.Put(t.Context(), "job/waiter", nil, u.TTL(time.Minute))
		require.NoError(t, err)
		_, err = f.c.TryLock(t.Context(), "job")
		require.ErrorContains(t, err, `key "job/data" has no lease`)
		require.NotErrorIs(t, err, u.ErrLocked)
	})
}

// In each case the wait is canceled after 2 s, and the cluster resumes after 20 s.
func TestLock_CanceledWaitCleansUp(t *testing.T) {
	for name, prepare := range map[string]func(lockFixture){
		"no response to the grant": func(f lockFixture) { f.HangAfterWrite() },
		"in the queue": func(f lockFixture) {
			holder := f.lock()
			time.AfterFunc(3*time.Second, func() { _ = holder.Unlock() })
		},
		"in the queue, in an outage": func(f lockFixture) {
			holder := f.lock()
			time.AfterFunc(time.Second, func() {
				f.Hang()
				_ = holder.Unlock()
			})
		},
		"no response to the LockAtLeast write": func(f lockFixture) {
			_, err := f.c.Put(f.t.Context(), "job/ahead", nil, u.TTL(time.Second))
			require.NoError(f.t, err)
			time.AfterFunc(500*time.Millisecond, f.HangAfterWrite) // The expiry does not count as a write.
		},
	} {
		t.Run(name, func(t *testing.T) {
			withLocks(t, func(t *testing.T, f lockFixture) {
				require.NoError(t, f.lock().Unlock()) // A client's first write is rejected once.
				prepare(f)
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				defer cancel()
				_, err := f.c.Lock(ctx, "job", u.LockTTL(u.MaxLockTTL), u.LockAtLeast(time.Hour))
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.LessOrEqual(t, time.Since(start), 4*time.Second)
				time.Sleep(time.Until(start.Add(20 * time.Second)))
				f.Resume()
				time.Sleep(2 * time.Second)
				f.requireEmpty()
			})
		})
	}
}

func TestLock_ContextReportsLossCause(t *testing.T) {
	var suspended atomic.Int64
	for _, tc := range []struct {
		reason        string
		fault         func(lockFixture, *u.Lock) error
		after, expiry time.Duration // since the last renewal
	}{
		{"not renewed for 7.5s", func(f lockFixture, _ *u.Lock) error {
			f.Hang()
			return nil
		}, 7500 * time.Millisecond, 15 * time.Second},
		{"its key or map was deleted", func(f lockFixture, l *u.Lock) error {
			return f.c.Delete(f.t.Context(), l.Key())
		}, 1500 * time.Millisecond, 1500 * time.Millisecond},
		{"map was deleted", func(f lockFixture, _ *u.Lock) error {
			return f.DeleteMap("jobs")
		}, 1500 * time.Millisecond, 1500 * time.Millisecond},
		{"client is closed", func(f lockFixture, _ *u.Lock) error {
			f.c.Close()
			return nil
		}, 0, 15 * time.Second},
		{"this process was paused", func(lockFixture, *u.Lock) error {
			synctest.Wait()
			suspended.Add(int64(time.Minute))
			return nil
		}, 100 * time.Millisecond, -45 * time.Second},
	} {
		t.Run(tc.reason, func(t *testing.T) {
			withLocks(t, func(t *testing.T, f lockFixture) {
				require.NoError(t, f.CreateMap("jobs"))
				var err error
				f.c, err = f.c.Map(t.Context(), "jobs")
				require.NoError(t, err)
				lock := f.lock(u.WithSuspensionClock(func() time.Duration { return time.Duration(suspended.Load()) }))
				renewed := time.Now()
				require.NoError(t, tc.fault(f, lock))
				<-lock.Context().Done()
				require.WithinRange(t, time.Now(), renewed.Add(tc.after-100*time.Millisecond), renewed.Add(tc.after))
				require.ErrorIs(t, context.Cause(lock.Context()), u.ErrLockLost)
				require.ErrorContains(t, context.Cause(lock.Context()), tc.reason)
				require.Equal(t, tc.reason == "map was deleted", errors.Is(context.Cause(lock.Context()), u.ErrNoSuchMap))
				expiry, _ := lock.Expiry()
				require.Equal(t, tc.expiry, expiry.Sub(renewed))
			})
		})
	}
}

func TestLock_ContextErrChecksClock(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		var suspended atomic.Int64
		lock := f.lock(u.WithSuspensionClock(func() time.Duration { return time.Duration(suspended.Load()) }))
		synctest.Wait()
		suspended.Store(int64(7 * time.Second))
		require.NoError(t, lock.Context().Err())
		suspended.Store(int64(8 * time.Second))
		require.Error(t, lock.Context().Err())
	})
}

func TestClose_CancelsLockWait(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		f.lock()
		time.AfterFunc(time.Second, f.c.Close)
		start := time.Now()
		_, err := f.c.Lock(t.Context(), "job")
		require.ErrorIs(t, err, u.ErrClosed)
		require.Equal(t, time.Second, time.Since(start))
	})
}

func TestLock_ValidatesArguments(t *testing.T) {
	withLocks(t, func(t *testing.T, f lockFixture) {
		rejected := func(name string, options ...u.LockOption) {
			_, err := f.c.TryLock(t.Context(), name, options...)
			require.Equal(t, problem.BadRequest, problem.CodeOf(err), err)
		}
		longest := strings.Repeat("n", u.MaxLockName)
		rejected("")
		rejected(longest + "n")
		rejected("job", u.LockHolder("a"), u.LockHolder("b"))
		for _, option := range []u.LockOption{
			u.LockTTL(0), u.LockTTL(4 * time.Second), u.LockTTL(5500 * time.Millisecond), u.LockTTL(time.Hour + time.Second),
			u.LockAtLeast(0), u.LockAtLeast(time.Millisecond), u.LockAtLeast(u.MaxLockAtLeast + time.Second),
			u.LockWait(0), u.LockWait(time.Second), u.LockOnWait(func(string) {}),
		} {
			rejected("job", option)
		}
		f.requireEmpty()
		_, err := f.c.TryLock(t.Context(), longest, u.LockTTL(time.Hour), u.LockAtLeast(u.MaxLockAtLeast))
		require.NoError(t, err)
		f.lock(u.LockTTL(5*time.Second), u.LockAtLeast(time.Second), u.LockOption{})
	})
}
