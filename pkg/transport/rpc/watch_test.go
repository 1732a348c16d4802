package rpc

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// feed supplies the events for watches.
type feed struct {
	calls atomic.Int32
	open  atomic.Int32

	mu      sync.Mutex // guards the fields below
	events  []kv.Event
	err     error // returned by every watch once set
	now     kv.Revision
	changed chan struct{}
}

// serveFeed serves watches from a new feed at revision 2.
func (f *fixture) serveFeed() *feed {
	changes := &feed{now: 2, changed: make(chan struct{})}
	f.service.watch = func(_ context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
		changes.calls.Add(1)
		changes.open.Add(1)
		return &feedWatcher{changes, max(w.After, 1)}, nil
	}
	return changes
}

// add publishes an event, a progress notification or an error.
func (f *feed) add(e kv.Event, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.err = err
	if len(e.Entries) > 0 {
		f.events = append(f.events, e)
	}
	f.now = max(f.now, e.Revision)
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *feed) after(at kv.Revision) (e kv.Event, changed chan struct{}, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range f.events {
		if e.Revision > at {
			return e, f.changed, nil
		}
	}
	return kv.Event{Revision: f.now}, f.changed, f.err
}

// feedWatcher implements [kv.Watcher].
type feedWatcher struct {
	*feed
	at kv.Revision
}

func (f *feedWatcher) Next(ctx context.Context, maxWait time.Duration) (kv.Event, error) {
	timer := time.NewTimer(maxWait)
	defer timer.Stop()
	for {
		e, changed, err := f.after(f.at)
		if err != nil || len(e.Entries) > 0 {
			f.at = e.Revision
			return e, err
		}
		select {
		case <-changed:
		case <-timer.C:
			return e, nil
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
}

func (f *feedWatcher) Close() { f.open.Add(-1) }

// putAt returns an event that puts one key.
func putAt(at kv.Revision, size int) kv.Event {
	return kv.Event{Revision: at, Entries: []*kv.Entry{{Key: "a", Value: pattern(size), Mod: at, Version: 1}}}
}

func TestWatch_DeliversEventsProgressAndErrors(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		changes := f.serveFeed()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 1})
		require.NoError(t, err)
		next := func(maxWait time.Duration) kv.Event {
			e, err := w.Next(t.Context(), maxWait)
			require.NoError(t, err)
			return e
		}
		require.Equal(t, kv.Event{Revision: 2}, next(time.Minute), "the first event reports the current revision")
		start := time.Now()
		require.Equal(t, kv.Event{Revision: 2}, next(100*time.Millisecond), "no new events")
		require.Equal(t, 100*time.Millisecond, time.Since(start))
		changes.add(kv.Event{Revision: 3}, nil)
		require.Equal(t, kv.Event{Revision: 3}, next(2*progressInterval))
		require.LessOrEqual(t, time.Since(start), 2*progressInterval)
		for at := range kv.Revision(3) {
			changes.add(putAt(4+at, 1), nil)
		}
		for at := range kv.Revision(3) {
			require.Equal(t, putAt(4+at, 1), next(time.Minute))
		}

		_, err = w.Next(timeoutContext(t, time.Millisecond), time.Minute)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		deletion := problem.Errorf(problem.Compacted, "gone")
		changes.add(kv.Event{}, deletion)
		_, err = w.Next(t.Context(), time.Minute)
		require.Equal(t, deletion, err, "the error is preserved, even after a canceled Next")
		w.Close()
		synctest.Wait()
		require.Zero(t, changes.open.Load())
		_, err = f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 6})
		require.Equal(t, deletion, err, "a new watch fails immediately")
	})
}

// An idle watch polls rarely and causes no extra pings on its connection.
func TestWatch_PollsRarelyWhenIdle(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		changes := f.serveFeed()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 2})
		require.NoError(t, err)
		defer w.Close()
		framesBefore := f.slots[0].conn.framesRead.Load()
		for start := time.Now(); time.Since(start) < 10*watchPollTimeout; {
			_, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
		}
		require.LessOrEqual(t, changes.calls.Load(), int32(12))
		require.Less(t, f.slots[0].conn.framesRead.Load()-framesBefore, uint64(15*watchPollTimeout/time.Second))
	})
}

// Other keys change all the time. The watcher makes calls only as often as its caller needs progress, and still gets
// current progress as soon as the caller asks for it.
func TestWatch_PollsOnlyForNeededProgress(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		changes := f.serveFeed()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 2})
		require.NoError(t, err)
		defer w.Close()
		const last = 22
		go func() {
			for at := kv.Revision(3); at <= last; at++ {
				time.Sleep(time.Second)
				changes.add(kv.Event{Revision: at}, nil)
			}
		}()
		_, err = w.Next(timeoutContext(t, 25*time.Second), time.Minute)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.EqualValues(t, 2, changes.calls.Load(), "one call opens the watch, and one waits")

		e, err := w.Next(t.Context(), 10*time.Millisecond)
		require.NoError(t, err)
		require.Equal(t, kv.Event{Revision: last}, e)
		synctest.Wait()
		require.Zero(t, changes.open.Load(), "the replaced poll was canceled")
	})
}

// The previous entries are much larger than the deletions themselves. Each response carries as many pairs as fit.
func TestWatch_SplitsLargeDeletion(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		changes := f.serveFeed()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 8, Before: true})
		require.NoError(t, err)
		defer w.Close()
		deletion := kv.Event{Revision: 9}
		for i := range 3000 {
			e := &kv.Entry{Key: fmt.Sprintf("%05d", i), Value: pattern(10_000), Create: 2, Mod: 2, Version: 1}
			deletion.Entries = append(deletion.Entries, &kv.Entry{Key: e.Key, Mod: 9})
			deletion.Before = append(deletion.Before, e)
		}
		deletion.Before[7].Value = pattern(kv.MaxValue)
		changes.add(deletion, nil)
		var got kv.Event
		for len(got.Entries) < len(deletion.Entries) {
			e, err := w.Next(t.Context(), time.Minute)
			require.NoError(t, err, "after %d deletions", len(got.Entries))
			require.Equal(t, len(got.Entries), e.Offset)
			got.Entries, got.Before = append(got.Entries, e.Entries...), append(got.Before, e.Before...)
			require.Equal(t, len(got.Entries) < len(deletion.Entries), e.Partial)
		}
		require.Equal(t, deletion.Entries, got.Entries)
		require.Equal(t, deletion.Before, got.Before)
	})
}

// A large event waits for memory, even after the context passed to Watch is done. Close aborts the wait.
func TestWatch_WaitsForMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		other := f.reserve(f.clientLedger, largeBytes)
		for _, hasMemory := range []bool{false, true} {
			changes := f.serveFeed()
			ctx, cancel := context.WithCancel(t.Context())
			w, err := f.Watch(ctx, &kv.WatchRequest{Key: "a", After: 2})
			require.NoError(t, err)
			cancel()
			changes.add(putAt(5, kv.MaxValue), nil)
			e, err := w.Next(t.Context(), quota.WaitTimeout/2)
			require.NoError(t, err)
			require.Empty(t, e.Entries)
			if hasMemory {
				other.Release()
				e, err = w.Next(t.Context(), time.Minute)
				require.NoError(t, err)
				require.Equal(t, putAt(5, kv.MaxValue), e)
			}
			start := time.Now()
			w.Close()
			require.Zero(t, time.Since(start))
			synctest.Wait()
			require.Zero(t, changes.open.Load())
		}
	})
}

// A batch of events fits in a single page.
func TestEncodeEvents_BatchesUpToPageSize(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		changes, w := f.serveFeed(), kv.WatchRequest{Key: "a", After: 2}
		for at := range kv.Revision(100) {
			changes.add(putAt(3+at, 10_000), nil)
		}
		grow := func(b []byte, _ int) ([]byte, error) { return b, nil }
		b, err := encodeEvents(t.Context(), grow, f.service, &w, 0)
		require.NoError(t, err)
		require.Greater(t, len(b), kv.PageBytes/2)
		require.LessOrEqual(t, len(b), kv.PageBytes)
	})
}

func TestWatch_ReleasesSourceWhenClosedOrLost(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for _, lost := range []bool{false, true} {
			changes := f.serveFeed()
			w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 2})
			require.NoError(t, err)
			_, err = w.Next(t.Context(), time.Millisecond) // leaves a poll in flight
			require.NoError(t, err)
			if lost {
				f.net.Reset("a", "b")
				_, err = w.Next(t.Context(), time.Minute)
				require.ErrorIs(t, err, ErrLost)
			}
			w.Close()
			synctest.Wait()
			require.Zero(t, changes.open.Load())
		}
	})
}
