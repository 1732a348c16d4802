package routing

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// changes is the history of a map, with one event per transaction.
type changes []kv.Event

// sampleChanges returns transactions of 1 to 5 entries, including the previous entries. Some revisions are skipped, as
// if they touched no watched key.
func sampleChanges(rng *rand.Rand) (all changes) {
	at := kv.Revision(1)
	for range 30 {
		at += kv.Revision(1 + rng.IntN(3))
		e := kv.Event{Revision: at}
		for i := range 1 + rng.IntN(5) {
			key := fmt.Sprintf("%s.%d", at, i)
			e.Entries = append(e.Entries, &kv.Entry{Key: key, Mod: at})
			e.Before = append(e.Before, &kv.Entry{Key: key, Value: "old", Version: 1})
		}
		all = append(all, e)
	}
	return all
}

// feed is a watcher on one node. If rng is set, it randomly splits transactions into parts, reports progress and fails.
type feed struct {
	all       changes
	at        kv.Revision // last fully delivered revision
	delivered int         // entries delivered from the next revision
	rng       *rand.Rand
	closed    func()
}

// Next implements [kv.Watcher].
func (f *feed) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	var next *kv.Event
	for i := range f.all {
		if f.all[i].Revision > f.at {
			next = &f.all[i]
			break
		}
	}
	if next == nil {
		if err := sleep(ctx, progressInterval); err != nil {
			return kv.Event{}, err
		}
		return kv.Event{Revision: f.at}, nil
	}
	end := len(next.Entries)
	if f.rng != nil {
		switch f.rng.IntN(8) {
		case 0:
			return kv.Event{}, []error{
				errLost, errUnsent, problem.Errorf(problem.NoPrimary, "it stops"), problem.Errorf(problem.OutcomeUnknown, "it breaks"),
			}[f.rng.IntN(4)]
		case 1:
			if f.delivered == 0 {
				f.at = max(f.at, next.Revision-1)
			}
			return kv.Event{Revision: f.at}, nil
		}
		end = f.delivered + 1 + f.rng.IntN(end-f.delivered)
	}
	e := kv.Event{
		Revision: next.Revision, Offset: f.delivered, Entries: next.Entries[f.delivered:end],
		Before: next.Before[f.delivered:end], Partial: end < len(next.Entries),
	}
	f.delivered = end
	if !e.Partial {
		f.at, f.delivered = next.Revision, 0
	}
	return e, nil
}

// Close implements [kv.Watcher].
func (f *feed) Close() {
	if f.closed != nil {
		f.closed()
	}
}

// Whatever its sources do, a watch neither misses nor repeats an entry, and the parts of an event are contiguous.
func TestWatch_DeliversExactlyOnce(t *testing.T) {
	for seed := range uint64(300) {
		rng := rand.New(rand.NewPCG(seed, 1))
		all, sources := sampleChanges(rng), 0
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			f.nodes["a"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
				if rng.IntN(4) == 0 {
					return nil, errLost
				}
				sources++
				w := &feed{all: all, at: r.After, rng: rng, closed: func() { sources-- }}
				if rng.IntN(2) == 0 { // otherwise the source redelivers entries
					w.delivered = r.Delivered
				}
				return w, nil
			}
			f.setPrimary("a")
			w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
			require.NoError(t, err)
			var got changes
			part := kv.Event{}
			for len(got) < len(all) {
				e, err := w.Next(t.Context(), time.Second)
				require.NoError(t, err)
				if part.Partial {
					require.Equal(t, part.Revision, e.Revision, "seed %d", seed)
				}
				require.Equal(t, len(part.Entries), e.Offset, "seed %d", seed)
				part = kv.Event{Revision: e.Revision, Entries: append(part.Entries, e.Entries...), Before: append(part.Before, e.Before...), Partial: e.Partial}
				if !part.Partial {
					if len(part.Entries) > 0 {
						got = append(got, part)
					}
					part = kv.Event{}
				}
			}
			require.Equal(t, all, got, "seed %d", seed)
			require.Equal(t, all[len(all)-1].Revision, f.LatestRevision())
			w.Close()
			require.Zero(t, sources, "a source was left open")
		})
	}
}

func TestWatch_ResumesOnNewPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		closed := 0
		f.nodes["a"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
			return &feed{all: all[:1], at: r.After, closed: func() { closed++ }}, nil // then goes quiet, as if partitioned
		}
		f.nodes["b"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
			return &feed{all: all, at: r.After}, nil
		}
		f.setPrimary("a")
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		defer w.Close()
		e, err := w.Next(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Equal(t, all[0], e)
		go func() {
			time.Sleep(time.Second)
			f.setPrimary("b")
		}()
		start := time.Now()
		e, err = w.Next(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Equal(t, all[1], e)
		require.Equal(t, time.Second, time.Since(start))
		require.Equal(t, 1, closed)
	})
}

func TestWatch_ResumesAfterLongOutage(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		recovered := false
		f.nodes["a"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
			if recovered {
				return &feed{all: all, at: r.After}, nil
			}
			return &feed{all: all[:1], at: r.After}, nil
		}
		f.setPrimary("a")
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		defer w.Close()
		e, err := w.Next(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Equal(t, all[0], e)
		f.setPrimary("")
		for range 3 {
			_, err = w.Next(t.Context(), time.Hour)
			requireProblem(t, err, problem.NoPrimary, "waited for 10s")
		}
		recovered = true
		f.setPrimary("a")
		e, err = w.Next(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Equal(t, all[1], e)
	})
}

func TestWatch_FailsWithoutSource(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		start := time.Now()
		_, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd})
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: no primary is available")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))

		for _, code := range []problem.Code{problem.Compacted, problem.BadRequest} {
			f.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) {
				return nil, problem.Errorf(code, "injected error")
			}
			f.setPrimary("a")
			_, err = f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd})
			requireProblem(t, err, code, "injected error")
		}

		// The same applies when an established watch loses its source.
		calls := 0
		f.nodes["b"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) {
			calls++
			return brokenWatcher{}, nil
		}
		f.setPrimary("b")
		synctest.Wait()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd})
		require.NoError(t, err)
		defer w.Close()
		go func() {
			time.Sleep(time.Second)
			f.setPrimary("a")
		}()
		_, err = w.Next(t.Context(), time.Minute)
		requireProblem(t, err, problem.BadRequest, "injected error")
		require.Less(t, calls, 40, "failing sources are retried with backoff")
	})
}

// brokenWatcher is a source that always fails.
type brokenWatcher struct{}

// Next implements [kv.Watcher].
func (brokenWatcher) Next(context.Context, time.Duration) (kv.Event, error) {
	return kv.Event{}, errLost
}

// Close implements [kv.Watcher].
func (brokenWatcher) Close() {}

func TestWatch_EndsOnDeadlineAndDrain(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.nodes["a"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) { return &feed{at: r.After}, nil }
		f.setPrimary("a")
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 7})
		require.NoError(t, err)
		defer w.Close()
		e, err := w.Next(t.Context(), time.Minute)
		require.NoError(t, err)
		require.Equal(t, kv.Event{Revision: 7}, e)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = w.Next(ctx, time.Minute)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		done := make(chan error, 1)
		go func() {
			_, err := w.Next(t.Context(), time.Hour)
			done <- err
		}()
		synctest.Wait()
		f.Drain()
		synctest.Wait()
		require.Empty(t, done, "an open watch survives Drain")
		f.setPrimary("")
		requireProblem(t, <-done, problem.NoPrimary, "this process is stopping")
		_, isProblem := errors.AsType[*problem.Error](err)
		require.False(t, isProblem)
	})
}

func TestWatch_TimesOutWhileOpening(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.nodes["a"].watch = func(ctx context.Context, _ *kv.WatchRequest) (kv.Watcher, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		f.setPrimary("a")
		start := time.Now()
		_, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd})
		requireProblem(t, err, problem.Overloaded, "waited for 10s: primary a did not respond in time")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))
	})
}

// Even a non-blocking Next waits for the rest of a partial event.
func TestWatch_WaitsForRestOfPartialEvent(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		source := &slowPartWatcher{ready: time.Now().Add(time.Minute)}
		f.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return source, nil }
		f.setPrimary("a")
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		defer w.Close()
		for _, partial := range []bool{true, false} {
			e, err := w.Next(t.Context(), 0)
			require.NoError(t, err)
			require.Len(t, e.Entries, 1)
			require.Equal(t, partial, e.Partial)
		}
		require.Less(t, source.calls, 100)
	})
}

// slowPartWatcher delivers a single event in two parts and delays the second.
type slowPartWatcher struct {
	brokenWatcher
	ready time.Time
	calls int
}

// Next implements [kv.Watcher].
func (p *slowPartWatcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	p.calls++
	part := kv.Event{Revision: 2, Offset: min(1, p.calls-1), Entries: []*kv.Entry{{Key: "k", Mod: 2}}, Partial: p.calls == 1}
	if p.calls == 1 || p.calls > 1000 || !time.Now().Before(p.ready) {
		return part, nil
	}
	return kv.Event{Revision: 1}, sleep(ctx, progressInterval)
}
