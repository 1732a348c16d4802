package engine_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/engine"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// wideIncrement increments the key "n" under the write lock.
const wideIncrement = `EVAL "` + widen + `return redis.call('incr', 'n')" 0`

// The holder stalls before its commit, and another proxy takes the lock. The first must not renew, release or take that one.
func TestWriteLock_BelongsToSuccessor(t *testing.T) {
	const successorTime = 3 * engine.LockTTL
	redistest.Run(t, func(f *redistest.Fixture) {
		beforeWideCommit(f, func(run int) {
			if run == 1 {
				f.Write(engine.PutOp(engine.LockKey, "", successorTime.Milliseconds()))
				time.Sleep(engine.LockTTL / 2)
			}
		})

		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.GreaterOrEqual(f.T, time.Since(start), successorTime)
	})
}

func TestWriteLock_ExpiresIfHolderIsUnreachable(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		start := time.Now()
		f.Intercept(func(context.Context, *kv.Txn) error {
			if isLocked(f) {
				time.Sleep(time.Until(start.Add(3 * engine.LockTTL)))
			}
			return nil
		})
		holder := f.Connect().DoAsync(wideIncrement)
		time.Sleep(engine.LockTTL / 2)

		require.Equal(f.T, "1", f.AddProxy(0).Connect().Do("INCR n"))
		require.InEpsilon(f.T, engine.LockTTL, time.Since(start), 0.1)
		require.Equal(f.T, "2", <-holder)
	})
}

// A distant proxy's write waits for the first of two wide programs, and commits before the second.
func TestWriteLock_YieldsBetweenPrograms(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		other := f.AddProxy(2 * time.Millisecond).Connect()
		var waiting <-chan string
		beforeWideCommit(f, func(run int) {
			if run == 1 {
				waiting = other.DoAsync("INCR n")
				time.Sleep(100 * time.Millisecond)
			}
		})

		require.Equal(f.T, "1; 3", f.Connect().Do(wideIncrement, wideIncrement))
		require.Equal(f.T, "2", <-waiting)
	})
}

// The batch that has reserved the key waits for the lock, so the holder must not wait for it in turn.
func TestWriteLock_OverridesReservations(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Write(engine.PutOp(engine.ReservationKey("n", "0"), "", engine.ReservationTTL.Milliseconds()))

		start := time.Now()
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.Less(f.T, time.Since(start), engine.ReservationTTL)
	})
}

func TestWriteLock_IsRenewedUntilCommit(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		runs := beforeWideCommit(f, func(int) { time.Sleep(2 * engine.LockTTL) })
		require.Equal(f.T, "1", f.Connect().Do(wideIncrement))
		require.Equal(f.T, 1, *runs)
		require.False(f.T, isLocked(f))
	})
}
