package replica

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// changing is a map whose newest state a notifier sees.
type changing struct {
	*notifier
	m     *store.Map
	state atomic.Pointer[store.View]
}

func newChanging() *changing {
	c := &changing{m: store.NewMap()}
	c.state.Store(c.m.View())
	c.notifier = newNotifier(c.state.Load)
	return c
}

func (c *changing) write(t *testing.T, key string) {
	pos := protocol.Position{Epoch: 1, Seq: c.m.Position().Seq + 1}
	_, _, err := c.m.Execute(put(key, "v"), pos, 0, nil)
	require.NoError(t, err)
	c.state.Store(c.m.View())
	c.ring()
}

// However much is written, the watchers take only a part of the CPU.
func TestPumpRests(t *testing.T) {
	for watchers, most := range map[int]int{1: 996, 1000: 167, maxWatchers: 20} {
		synctest.Test(t, func(t *testing.T) {
			n := newChanging()
			var all []*waiter
			for range watchers {
				w, err := n.join("k", "", kv.Empty)
				require.NoError(t, err)
				n.rest(w, kv.Empty, true)
				all = append(all, w)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			var wait sync.WaitGroup
			wait.Go(func() { n.pump(ctx) })
			wakes := 0
			wait.Go(func() {
				for {
					select {
					case <-all[watchers-1].wake:
						wakes++
					case <-ctx.Done():
						return
					}
					for _, w := range all {
						n.rest(w, n.state.Load().Revision(), true)
					}
				}
			})
			for ctx.Err() == nil {
				n.write(t, "k")
				time.Sleep(500 * time.Microsecond)
			}
			wait.Wait()
			require.LessOrEqual(t, wakes, most)
			require.Greater(t, wakes, most/2)
		})
	}
}

// A watcher is woken for its own keys alone, and knows how far it has come without being woken.
func TestWatchersRestUntilTheirKeysChange(t *testing.T) {
	n := newChanging()
	a, err := n.join("a", "", kv.Empty)
	require.NoError(t, err)
	all, err := n.join("", kv.NoEnd, kv.Empty)
	require.NoError(t, err)
	rests := func(w *waiter, want bool, at kv.Revision) {
		t.Helper()
		seen, rests, err := n.seen(w)
		require.NoError(t, err)
		require.Equal(t, want, rests)
		require.Equal(t, at, seen)
	}
	rests(a, false, 1)
	n.rest(a, 1, true)
	n.rest(all, 1, true)
	n.write(t, "b")
	rests(a, true, 1)
	found, _ := n.look()
	require.Equal(t, []*waiter{all}, found)
	rests(a, true, 2)
	rests(all, false, 1)

	n.write(t, "a")
	found, _ = n.look()
	require.Equal(t, []*waiter{a}, found, "the other one is looking")
	rests(a, false, 2)
	n.rest(a, 2, true)
	rests(a, false, 2) // there is more already
	n.rest(a, 3, true)
	rests(a, true, 3)
}

// The changes from the time before the first watcher are not looked at.
func TestWatchersComeLate(t *testing.T) {
	n := newChanging()
	for range 1000 {
		n.write(t, "a")
	}
	now := n.state.Load().Revision()
	w, err := n.join("a", "", now)
	require.NoError(t, err)
	n.rest(w, now, true)
	n.write(t, "a")
	found, changes := n.look()
	require.Equal(t, []*waiter{w}, found)
	require.Len(t, changes, 1)
}

func TestWatchersAreBounded(t *testing.T) {
	inPair(t, func(t *testing.T, _ *rig, a, _ *member) {
		watch := func() (kv.Watcher, error) { return a.replica.Watch(t.Context(), &kv.WatchRequest{Key: "a"}) }
		for range maxWatchers - 1 {
			w, err := watch()
			require.NoError(t, err)
			t.Cleanup(w.Close)
		}
		last, err := watch()
		require.NoError(t, err)
		_, err = watch()
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.ErrorContains(t, err, "there are 10000 watchers")
		last.Close()
		last, err = watch()
		require.NoError(t, err)
		last.Close()
	})
}

func TestTheNotifierRingsOnlyForWatchers(t *testing.T) {
	n := newChanging()
	n.ring()
	require.Empty(t, n.dirty, "there are no watchers to wake")
	last, err := n.join("a", "", kv.Empty)
	require.NoError(t, err)
	n.ring()
	require.Len(t, n.dirty, 1)
	n.close()
	require.Len(t, last.wake, 1)
	_, _, err = n.seen(last)
	require.ErrorIs(t, err, errClosed)
}
