package replica

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/pkg/v3/adt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// notifierFixture is a map and a notifier that observes its latest state.
type notifierFixture struct {
	*notifier
	m     *store.Map
	state atomic.Pointer[store.ReadView]
}

func newNotifierFixture() *notifierFixture {
	f := &notifierFixture{m: store.NewMap()}
	f.state.Store(f.m.ReadView())
	f.notifier = newNotifier(f.state.Load)
	return f
}

func (f *notifierFixture) write(t *testing.T, key string) { f.execute(t, put(key, "v")) }

func (f *notifierFixture) execute(t *testing.T, txn *kv.Txn) {
	pos := protocol.Position{Epoch: 1, Seq: f.m.Position().Seq + 1}
	_, _, err := f.m.Execute(txn, pos, 0, nil)
	require.NoError(t, err)
	f.state.Store(f.m.ReadView())
	f.notify()
}

// Watchers use only a fraction of the CPU, whatever the write rate.
func TestNotifier_ThrottlesWakeups(t *testing.T) {
	for watchers, maxWakeups := range map[int]int{1: 996, 1000: 167, 10_000: 20} {
		synctest.Test(t, func(t *testing.T) {
			n := newNotifierFixture()
			var waiters []*waiter
			for range watchers {
				w, err := n.join("k", "", kv.Empty)
				require.NoError(t, err)
				n.setProgress(w, kv.Empty, true)
				waiters = append(waiters, w)
			}
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			var wg sync.WaitGroup
			wg.Go(func() { n.run(ctx, func() bool { return false }) })
			wakeups := 0
			wg.Go(func() {
				for {
					select {
					case <-waiters[watchers-1].wake:
						wakeups++
					case <-ctx.Done():
						return
					}
					for _, w := range waiters {
						n.setProgress(w, n.state.Load().Revision(), true)
					}
				}
			})
			for ctx.Err() == nil {
				n.write(t, "k")
				time.Sleep(500 * time.Microsecond)
			}
			wg.Wait()
			require.LessOrEqual(t, wakeups, maxWakeups)
			require.Greater(t, wakeups, maxWakeups/2)
		})
	}
}

// A watcher is woken only for its own keys, but its progress advances without a wakeup.
func TestNotifier_WakesOnlyAffectedWatchers(t *testing.T) {
	n := newNotifierFixture()
	a, err := n.join("a", "", kv.Empty)
	require.NoError(t, err)
	allKeys, err := n.join("", kv.NoEnd, kv.Empty)
	require.NoError(t, err)
	requireProgress := func(w *waiter, want bool, at kv.Revision) {
		t.Helper()
		seen, idle, err := n.progress(w)
		require.NoError(t, err)
		require.Equal(t, want, idle)
		require.Equal(t, at, seen)
	}
	requireProgress(a, false, 1)
	n.setProgress(a, 1, true)
	n.setProgress(allKeys, 1, true)
	n.write(t, "b")
	requireProgress(a, true, 1)
	woken := n.findAffected()
	require.Equal(t, []*waiter{allKeys}, woken)
	requireProgress(a, true, 2)
	requireProgress(allKeys, false, 1)

	n.write(t, "a")
	woken = n.findAffected()
	require.Equal(t, []*waiter{a}, woken, "the other watcher is already awake")
	requireProgress(a, false, 2)
	n.setProgress(a, 2, true)
	requireProgress(a, false, 2) // A newer revision already exists.
	n.setProgress(a, 3, true)
	requireProgress(a, true, 3)
}

// Changes made before the first watcher joined are not scanned.
func TestNotifier_SkipsChangesBeforeFirstWatcher(t *testing.T) {
	n := newNotifierFixture()
	for range 1000 {
		n.write(t, "a")
	}
	rev := n.state.Load().Revision()
	w, err := n.join("a", "", rev)
	require.NoError(t, err)
	n.setProgress(w, rev, true)
	n.write(t, "a")
	index := n.countLookups()
	woken := n.findAffected()
	require.Equal(t, []*waiter{w}, woken)
	require.Equal(t, 1, index.lookups)
}

func TestNotifier_SignalsOnlyWithWatchers(t *testing.T) {
	n := newNotifierFixture()
	n.notify()
	require.Empty(t, n.dirty, "there are no watchers to wake")
	last, err := n.join("a", "", kv.Empty)
	require.NoError(t, err)
	n.notify()
	require.Len(t, n.dirty, 1)
	n.close()
	require.Len(t, last.wake, 1)
	_, _, err = n.progress(last)
	require.ErrorIs(t, err, errClosed)
}

// addIdle adds an idle watcher whose caller knows the current revision.
func (f *notifierFixture) addIdle(t *testing.T, key, end string) *waiter {
	rev := f.view().Revision()
	w, err := f.join(key, end, rev)
	require.NoError(t, err)
	w.setReported(rev)
	f.setProgress(w, rev, true)
	return w
}

// countingIndex counts index lookups and the entries they match.
type countingIndex struct {
	adt.IntervalTree
	lookups, matches int
}

func (c *countingIndex) Visit(keys adt.Interval, visit adt.IntervalVisitor) {
	c.lookups++
	c.IntervalTree.Visit(keys, func(entry *adt.IntervalValue) bool {
		c.matches++
		return visit(entry)
	})
}

func (f *notifierFixture) countLookups() *countingIndex {
	index := &countingIndex{IntervalTree: f.index}
	f.index = index
	return index
}

// A write to a watched key stays in the history, but must not wake its watchers again on later writes.
func TestNotifier_WriteCostsOneLookup(t *testing.T) {
	n := newNotifierFixture()
	n.write(t, "flag")
	for i := range 1000 {
		prefix := fmt.Sprintf("idle/%d/", i)
		n.addIdle(t, "flag", "")
		n.addIdle(t, prefix, kv.PrefixEnd(prefix))
	}
	index := n.countLookups()
	const writes = 100
	for range writes {
		n.write(t, "other")
		require.Empty(t, n.findAffected())
	}
	require.Equal(t, writes, index.lookups)
	require.Zero(t, index.matches)

	n.write(t, "flag")
	n.write(t, "flag")
	n.write(t, "idle/7/a")
	require.Len(t, n.findAffected(), 1001)
	require.Equal(t, 2, index.matches)
}

func TestNotifier_LargeRevisionWakesOnlyItsRange(t *testing.T) {
	n := newNotifierFixture()
	for i := range 3000 {
		n.write(t, fmt.Sprintf("m/%04d", i))
	}
	n.addIdle(t, "a", "")
	n.addIdle(t, "z", kv.NoEnd)
	want := []*waiter{n.addIdle(t, "m/0000", ""), n.addIdle(t, "m/2999", "")}
	txn := del("m/")
	txn.Then[0].End = kv.PrefixEnd("m/")
	n.execute(t, txn)
	require.Equal(t, want, n.findAffected())
}

// Watchers of random ranges join and leave. Each write must wake exactly those whose range covers its key.
func TestNotifier_IndexMatchesCovers(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	keys := []string{"\x00", "\x00\x00", "a", "a\x00", "aa", "ab", "b", "c", "d", "e", "f", "g", "\xff"}
	pick := func(more ...string) string { return append(more, keys...)[random.IntN(len(more)+len(keys))] }
	type watched struct {
		*waiter
		key, end string
	}
	n := newNotifierFixture()
	var watchers []watched
	for range 1000 {
		for len(watchers) < 40 {
			r := kv.WatchRequest{Key: pick(""), End: pick("", "", "")}
			if r.Check() == nil {
				watchers = append(watchers, watched{n.addIdle(t, r.Key, r.End), r.Key, r.End})
			}
		}
		i := random.IntN(len(watchers))
		n.leave(watchers[i].waiter)
		watchers = slices.Delete(watchers, i, i+1)
		key := pick()
		n.write(t, key)
		woken := n.findAffected()
		for _, w := range watchers {
			if kv.Covers(w.key, w.end, key) != slices.Contains(woken, w.waiter) {
				t.Fatalf("wrong result for key %q and range %q to %q", key, w.key, w.end)
			}
			n.setProgress(w.waiter, n.view().Revision(), true)
		}
	}
	n.close()
	require.Zero(t, n.index.Len())
}

func TestNotifier_SweepSelectsWatchers(t *testing.T) {
	const watchers = 3 * progressPerSweep
	n := newNotifierFixture()
	for range watchers {
		n.addIdle(t, "quiet", "")
	}
	require.Empty(t, n.sweep(false, progressPerSweep), "nobody is behind")
	require.Len(t, n.sweep(true, progressPerSweep), watchers, "the replica is detached")

	for range 3 {
		n.write(t, "other")
	}
	require.Empty(t, n.findAffected())
	require.Len(t, n.sweep(false, progressPerSweep), progressPerSweep)

	n.execute(t, &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: n.view().Revision()}}})
	require.Empty(t, n.findAffected())
	require.Len(t, n.sweep(false, progressPerSweep), watchers, "their revisions have left the history")
}

// A compaction passes the revision that idle watchers last reported. A client that resumed from there, after a failover
// or an etcd progress request, would get the error compacted, so the watchers must not wait for the next sweep.
func TestNotifier_CompactionRefreshesWatchersImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNotifierFixture()
		stale := n.addIdle(t, "quiet", "")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go n.run(ctx, func() bool { return false })
		for range 3 {
			n.write(t, "other")
		}
		recent := n.addIdle(t, "quiet", "")
		n.write(t, "other")
		time.Sleep(sweepInterval / 10)
		require.False(t, stale.progressDue.Load())

		n.execute(t, &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: n.view().Revision()}}})
		_, err := n.view().Metered(nil).Resume(&kv.WatchRequest{Key: "quiet"}, kv.Revision(stale.reportedRev.Load()))
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
		time.Sleep(sweepInterval / 10)
		require.True(t, stale.progressDue.Load())
		require.Len(t, stale.wake, 1)
		require.Empty(t, recent.wake, "its revision is still in the history")
	})
}
