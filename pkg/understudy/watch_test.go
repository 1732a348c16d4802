package understudy

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// watchCache is a local copy of the map, maintained by a watch.
type watchCache struct {
	mu      sync.Mutex // guards the fields below
	state   map[string]string
	history []string // changed keys, in order
	resets  int
	at      Revision // revision of the last complete event
	err     error
}

// follow applies watch events to r until the watch ends.
func (f *fixture) follow(ctx context.Context, r *watchCache, options ...WatchOption) {
	for e, err := range f.Watch(ctx, "", options...) {
		r.apply(e, err)
	}
}

func (w *watchCache) apply(e Event, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.err = err
	if e.Reset {
		w.state = map[string]string{}
		w.resets++
	}
	w.at = max(w.at, e.Revision)
	for _, c := range e.Changes {
		if c.Deleted {
			delete(w.state, c.Key)
		} else {
			w.state[c.Key] = string(c.Value)
		}
		if !e.Snapshot {
			w.history = append(w.history, c.Key)
		}
	}
}

func (w *watchCache) snapshot() (state map[string]string, history []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.state), slices.Clone(w.history)
}

// withWatch runs fn while a watch updates r.
func (f *fixture) withWatch(r *watchCache, options []WatchOption, fn func()) {
	ctx, cancel := context.WithCancel(f.t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		f.follow(ctx, r, options...)
	}()
	fn()
	cancel()
	<-done
}

func TestWatch_ResumesAfterFailoverAndDisconnect(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("old1")
		f.put("old2")
		r := &watchCache{}
		f.withWatch(r, nil, func() {
			time.Sleep(time.Second)
			state, history := r.snapshot()
			require.Equal(t, map[string]string{"old1": "old1", "old2": "old2"}, state)
			require.Empty(t, history)
			var want []string
			for i := range 60 {
				key := fmt.Sprintf("k%02d", i)
				want = append(want, key)
				switch i {
				case 10:
					f.crash("a")
					f.failover("b")
				case 20:
					f.net.Reset("client", "b")
				case 30:
					f.net.CutBoth("client", "b")
					f.startNode("a")
					f.failover("a")
				case 40:
					f.net.Freeze("m1")
				}
				f.put(key)
				time.Sleep(10 * time.Millisecond)
			}
			want = append(want, "old1")
			require.NoError(t, f.Delete(t.Context(), "old1"))
			time.Sleep(time.Second)
			state, history = r.snapshot()
			require.Equal(t, want, history, "nothing is missed, and nothing repeated")
			require.Len(t, state, 61)
			require.NotContains(t, state, "old1")
			require.Equal(t, 1, r.resets)
			require.Equal(t, f.Revision(), r.at)
		})
		require.ErrorIs(t, r.err, context.Canceled)
	})
}

// Each event contains all changes that one write made under the prefix.
func TestWatch_GroupsChangesByWrite(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		large := strings.Repeat("v", 200<<10) // large enough to split the event
		old, err := f.Update(t.Context(), map[string]*string{"a": new("1"), "b/1": new("\xff"), "c": new("1")})
		require.NoError(t, err)
		var events []Event
		var last Revision
		for e, err := range f.Watch(t.Context(), "b/") {
			require.NoError(t, err)
			events = append(events, e)
			if len(events) == 2 {
				break
			}
			f.put("a") // outside the watched prefix
			last, err = f.Update(t.Context(), map[string]*string{"b/1": nil, "b/2": &large, "b/3": &large, "c": nil})
			require.NoError(t, err)
		}
		require.Equal(t, []Event{
			{Snapshot: true, Reset: true, Complete: true, Revision: old, Changes: []Change{{Key: "b/1", Value: []byte("\xff"), Revision: old}}},
			{Revision: last, Changes: []Change{
				{Key: "b/1", Revision: last, Deleted: true},
				{Key: "b/2", Value: []byte(large), Revision: last},
				{Key: "b/3", Value: []byte(large), Revision: last},
			}},
		}, events)
	})
}

func TestWatch_RestartsInterruptedSnapshot(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		changes := map[string]*string{}
		for i := range 4 {
			changes[fmt.Sprint(i)] = new(strings.Repeat("v", kv.MaxValue))
		}
		_, err := f.Update(t.Context(), changes)
		require.NoError(t, err)
		f.data.compactedReads = 1
		r := &watchCache{}
		f.withWatch(r, nil, func() {
			time.Sleep(time.Second)
			f.put("new")
			time.Sleep(time.Second)
			state, history := r.snapshot()
			require.Len(t, state, 5)
			require.Equal(t, []string{"new"}, history)
			require.Equal(t, 2, r.resets)
		})
	})
}

func TestWatch_StartsFromRevision(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.put("a")
		at := f.Revision()
		f.put("b")
		r := &watchCache{state: map[string]string{}}
		f.withWatch(r, []WatchOption{Since(at)}, func() {
			time.Sleep(time.Second)
			f.put("c")
			time.Sleep(time.Second)
			_, history := r.snapshot()
			require.Equal(t, []string{"b", "c"}, history)
			require.Zero(t, r.resets)
		})

		_, err := f.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: f.Revision()}}})
		require.NoError(t, err)
		f.follow(t.Context(), r, Since(at))
		require.Equal(t, problem.Compacted, problem.CodeOf(r.err), "the watch ends with the rejection")
	})
}

func TestWatch_SlowReaderMissesNoEvents(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		go func() {
			time.Sleep(time.Second)
			f.put("a")
			f.put("b")
		}()
		var got []string
		for e, err := range f.Watch(t.Context(), "") {
			require.NoError(t, err)
			time.Sleep(2 * time.Minute) // longer than any send timeout
			for _, c := range e.Changes {
				got = append(got, c.Key)
			}
			if len(got) == 2 {
				break
			}
		}
		require.Equal(t, []string{"a", "b"}, got)
	})
}

// The outage starts while the reader is handling an event: during the snapshot, at its end, or after it.
func TestWatch_SurvivesOutage(t *testing.T) {
	for name, isTrigger := range map[string]func(Event) bool{
		"within the snapshot": func(e Event) bool { return e.Reset && !e.Complete },
		"after the snapshot":  func(e Event) bool { return e.Complete },
		"after a change":      func(e Event) bool { return !e.Snapshot },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
				for i := range 4 {
					_, err := f.Put(t.Context(), fmt.Sprint(i), make([]byte, kv.MaxValue))
					require.NoError(t, err)
				}
				ctx, cancel := context.WithCancel(t.Context())
				var watching sync.WaitGroup
				defer watching.Wait()
				defer cancel()
				r, reached, down := &watchCache{}, make(chan struct{}), make(chan struct{})
				pause := sync.OnceFunc(func() { close(reached); <-down })
				watching.Go(func() {
					for e, err := range f.Watch(ctx, "") {
						r.apply(e, err)
						if err == nil && isTrigger(e) {
							pause()
						}
					}
				})
				time.Sleep(time.Second)
				f.put("before")
				<-reached
				f.crash("a")
				close(down)
				time.Sleep(time.Minute)
				f.failover("b")
				f.put("after")
				time.Sleep(time.Second)
				cancel()
				watching.Wait()
				require.ErrorIs(t, r.err, context.Canceled)
				require.Len(t, r.state, 6)
				require.Contains(t, f.log.String(), "watch interrupted")
			})
		})
	}
}

func TestWatch_TerminatesDuringOutage(t *testing.T) {
	for wantErr, end := range map[string]func(*fixture, context.CancelFunc){
		"the request was cancelled": func(_ *fixture, cancel context.CancelFunc) { cancel() },
		"client is closed":          func(f *fixture, _ context.CancelFunc) { f.Close() },
		"map orders was deleted":    func(f *fixture, _ context.CancelFunc) { f.monitors["m1"].deleteMap() },
	} {
		withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
			f.monitors["m1"].createMap(7, "orders")
			orders, err := f.Map(t.Context(), "orders")
			require.NoError(t, err)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			time.AfterFunc(25*time.Second, func() { end(f, cancel) })
			start := time.Now()
			for _, err = range orders.Watch(ctx, "") {
				if err == nil {
					f.crash("a")
				}
			}
			require.ErrorContains(t, err, wantErr)
			require.Equal(t, 25*time.Second, time.Since(start).Round(time.Second))
		})
	}
}

// Otherwise a misconfigured address would never be reported.
func TestWatch_FailsToStartDuringOutage(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.crash("a")
		for _, option := range []WatchOption{nil, Since(1)} {
			r := &watchCache{}
			f.follow(t.Context(), r, option)
			require.Equal(t, problem.NoPrimary, problem.CodeOf(r.err))
		}
	})
}
