package routing

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func withWaitTracker(_ *fixture, o *Options) { o.Waits = new(WaitTracker) }

func TestWaitTracker_ReportsSlowRequest(t *testing.T) {
	withFixture(t, withWaitTracker, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setBehavior("a", sequence(respondsAfter(2*StallTime), responds))
		go func() { _, _ = f.get() }()

		time.Sleep(StallTime - time.Millisecond)
		require.False(t, f.options.Waits.IsStalled())

		// The success of another request must not hide it.
		_, err := f.get()
		require.NoError(t, err)
		synctest.Sleep(time.Millisecond)
		require.True(t, f.options.Waits.IsStalled())

		time.Sleep(StallTime + time.Millisecond)
		require.False(t, f.options.Waits.IsStalled())
	})
}

func TestWaitTracker_ReportsWaitingWatch(t *testing.T) {
	withFixture(t, withWaitTracker, func(t *testing.T, f *fixture) {
		go func() { _, _ = f.Watch(t.Context(), &kv.WatchRequest{Key: "k"}) }()

		time.Sleep(StallTime + time.Millisecond)
		require.True(t, f.options.Waits.IsStalled())
	})
}

func TestWaitTracker_ReportsShortTimeout(t *testing.T) {
	withFixture(t, withWaitTracker, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setBehavior("a", hangs)
		ctx, cancel := context.WithTimeout(t.Context(), StallTime/10)
		defer cancel()

		_, err := get(ctx, f)
		require.Error(t, err)
		require.True(t, f.options.Waits.IsStalled())

		time.Sleep(StallTime)
		require.False(t, f.options.Waits.IsStalled())
	})
}
