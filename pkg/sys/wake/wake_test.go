package wake

import (
	"context"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestNotifier_Coalesces(t *testing.T) {
	n := NewNotifier()
	for range 3 {
		n.Notify()
	}
	<-n
	require.Empty(t, n, "notifications are coalesced")
	n.Notify()
	require.Len(t, n, 1)
}

func TestSleep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		require.NoError(t, Sleep(t.Context(), time.Second))
		require.Equal(t, time.Second, time.Since(start))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.NoError(t, Sleep(ctx, -1))
		require.ErrorIs(t, Sleep(ctx, time.Hour), context.DeadlineExceeded)
		require.ErrorIs(t, Sleep(ctx, 0), context.DeadlineExceeded)
		require.Equal(t, 2*time.Second, time.Since(start))
	})
}

func TestSignal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Signal
		s.Broadcast() // no waiters
		woken := make(chan struct{})
		for range 3 {
			next := s.Next()
			go func() { <-next; woken <- struct{}{} }()
		}
		synctest.Wait()
		s.Broadcast()
		for range 3 {
			<-woken
		}
		select {
		case <-s.Next():
			require.Fail(t, "signaled before the next Broadcast")
		default:
		}
	})
}

const ms = time.Millisecond

func TestUntil(t *testing.T) {
	for at, want := range map[time.Duration]time.Duration{0: 100 * ms, 1: 100*ms - 1, 30 * ms: 70 * ms, 100*ms - 1: 1, 250 * ms: 50 * ms} {
		require.Equal(t, want, UntilFrom(time.Unix(0, int64(at)), 100*ms), at)
	}
	got := Until(time.Second)
	require.Positive(t, got)
	require.LessOrEqual(t, got, time.Second)
}

func TestAlign(t *testing.T) {
	for _, c := range []struct{ at, wait, want time.Duration }{
		{30, 100, 70},
		{30, 58, 70}, // slightly late
		{30, 57, 57}, // no multiple within the slack
		{30, 170, 170},
		{30, 175, 170},
		{0, 100, 100},
		{0, 90, 100},
		{0, 99, 100},
		{1, 100, 99},
		{95, 20, 5},
		{95, 0, 5},
		{95, -30, 0},
	} {
		require.Equal(t, c.want*ms, align(time.Unix(7, int64(c.at*ms)), c.wait*ms, 100*ms, 12*ms), "%+v", c)
	}
}

// The wait never grows by more than the slack, and a periodic caller converges on multiples of the interval.
func TestAlign_BoundsDelayAndConverges(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		now := time.Unix(rng.Int64N(1e9), rng.Int64N(1e9))
		wait, interval, slack := time.Duration(rng.Int64N(1e9)), 1+time.Duration(rng.Int64N(1e9)), time.Duration(rng.Int64N(1e8))
		got := align(now, wait, interval, slack)
		require.LessOrEqual(t, got, wait+slack)
		if got != wait {
			require.Zero(t, now.Add(got).UnixNano()%int64(interval))
			require.Positive(t, got)
		}
	}
	now, due := time.Unix(7, int64(40*ms)), time.Duration(0)
	for range 20 { // due 90 ms after the previous run
		wait := align(now, due, 100*ms, 12*ms)
		now, due = now.Add(wait), due-wait
		if due <= 12*ms {
			due = 90 * ms
		}
	}
	require.Zero(t, now.UnixNano()%int64(100*ms))
}
