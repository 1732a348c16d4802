package replica

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/testsize"
)

func TestWatch_DeliversEveryChangeOnce(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("x/1", "a")
		f.requireSameState(a, b)
		var watches []*watch
		for _, m := range []*member{a, b} {
			watches = append(watches, m.watch(2, ""), m.watch(0, ""), m.watch(2, "x/"))
		}
		a.write("y", "b")
		require.NoError(t, (<-a.sendAsync(del("x/1"))).err)
		require.NoError(t, (<-a.sendAsync(del("x/1"))).err) // changes nothing
		multi := put("x/2", "c")
		multi.Then = append(multi.Then, put("x/1", "d").Then[0], del("z").Then[0], del("y").Then[0])
		require.NoError(t, (<-a.sendAsync(multi)).err)
		for i, w := range watches {
			w.readUntil(5)
			want := []string{"3 y=b", "4 -x/1", "5 x/2=c", "5 x/1=d", "5 -y"}
			switch i % 3 {
			case 0:
				require.Equal(t, want, w.events)
			case 1:
				require.Equal(t, append([]string{"2 x/1=a"}, want...), w.events)
			case 2:
				require.Equal(t, []string{"4 -x/1", "5 x/2=c", "5 x/1=d"}, w.events)
			}
			require.True(t, w.poll(time.Second))
			require.Equal(t, kv.Revision(5), w.revision, "nothing more came")
			w.Close()
		}
	})
}

// An idle watch returns after the progress interval, or immediately when its context is done. Writes to other keys
// advance its progress.
func TestWatch_WaitsForProgressInterval(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		w := a.watch(1, "k")
		defer w.Close()
		start := time.Now()
		require.True(t, w.poll(3*time.Second))
		require.Equal(t, 3*time.Second, time.Since(start))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := w.Next(ctx, time.Minute)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		a.write("other", "v")
		require.True(t, w.poll(time.Second))
		require.Equal(t, kv.Revision(2), w.revision)
		require.Empty(t, w.events)
		go func() {
			time.Sleep(time.Second)
			a.write("k", "v")
		}()
		start = time.Now()
		require.True(t, w.poll(time.Minute))
		require.Equal(t, []string{"3 k=v"}, w.events)
		require.Less(t, time.Since(start), 1100*time.Millisecond)
	})
}

// A watch does not deliver changes that are locally durable but uncommitted, because the next primary may lack them.
func TestWatch_DeliversOnlyCommittedChanges(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		w := a.watch(2, "")
		defer w.Close()
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		lost := a.sendAsync(put("lost", "v"))
		for range 3 {
			require.True(t, w.poll(100*time.Millisecond))
		}
		require.Equal(t, []string{"2 k=1"}, a.history())
		require.Empty(t, w.events)
		f.registry.promote("b", "a")
		f.eventually("b serves", func() bool { return b.replica.Status().Serving })
		b.write("k", "2")
		f.net.HealAll()
		f.registry.setPartitioned("a", false)
		require.Equal(t, problem.OutcomeUnknown, (<-lost).code())
		w.readUntil(3)
		require.Equal(t, []string{"3 k=2"}, w.events, "the watch must survive the role change")
	})
}

// A restarted replica delivers the changes in its journal that are known to be committed.
func TestWatch_ReplaysJournalAfterRestart(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.fill("k", 40<<10)
		all := a.history()
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		_ = a.sendAsync(put("uncommitted", "v"))
		a.crash()
		a.start()
		require.Less(t, a.state().Position().Seq, a.journal.Last().Seq)
		seen := a.history()
		require.NotEmpty(t, seen)
		require.Equal(t, all[:len(seen)], seen)
	})
}

// A watch may start between two writes of the same batch.
func TestWatch_StartsWithinBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := a.disk.Stall("journal sync")
		var writes []<-chan outcome
		for i := range 5 { // two batches: the first write, then the rest
			writes = append(writes, a.sendAsync(put(fmt.Sprint("k", i), "v")))
		}
		release()
		for _, w := range writes {
			require.NoError(t, (<-w).err)
		}
		f.requireSameState(a, b)
		for _, m := range []*member{a, b} {
			w := m.watch(4, "")
			w.readUntil(6)
			w.Close()
			require.Equal(t, []string{"5 k3=v", "6 k4=v"}, w.events)
		}
	})
}

// A client resumes on the next primary from the last revision it saw, without gaps or duplicates.
func TestWatch_ResumesAfterFailover(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		var mu sync.Mutex
		primary := a
		target := func() *member {
			mu.Lock()
			defer mu.Unlock()
			return primary
		}
		standbyWatch := c.watch(1, "") // remains a standby
		defer standbyWatch.Close()
		promotedWatch := b.watch(1, "") // will be promoted
		defer promotedWatch.Close()
		stops := []func() []string{f.startWriter("p", target), f.startWriter("q", target), f.startWriter("p", target)}

		w := a.watch(1, "p/")
		for range 50 {
			require.True(t, w.poll(time.Second))
		}
		seen, at := w.events, w.revision
		w.Close()
		require.NotEmpty(t, seen)
		time.Sleep(7 * time.Millisecond) // Writes on a continue without a watcher.
		a.crash()
		f.registry.promote("b", "a")
		mu.Lock()
		primary = b
		mu.Unlock()
		f.registry.waitInSync("b", "c")
		w = b.watch(at, "p/")
		defer w.Close()
		time.Sleep(200 * time.Millisecond)
		var acked []string
		for _, stop := range stops {
			acked = append(acked, stop()...)
		}
		for _, x := range []*watch{w, promotedWatch, standbyWatch} {
			x.readUntil(b.state().Revision())
		}
		all := b.history()
		require.Equal(t, all, promotedWatch.events)
		require.Equal(t, all, standbyWatch.events)
		var prefixed []string
		for _, s := range all {
			if strings.Contains(s, " p/") {
				prefixed = append(prefixed, s)
			}
		}
		require.Equal(t, prefixed, append(seen, w.events...))
		require.NotEmpty(t, acked)
		require.Subset(t, all, acked, "acknowledged writes must be present")
	})
}

// A watch continues when its primary becomes a standby.
func TestWatch_SurvivesDemotion(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("first", "v")
		w := a.watch(1, "")
		defer w.Close()
		require.True(t, w.poll(time.Second))
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		b.write("later", "v")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		a.write("last", "v")
		w.readUntil(4)
		require.Equal(t, []string{"2 first=v", "3 later=v", "4 last=v"}, w.events)
	})
}

func TestWatch_IncludesProfileKeys(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.profile = []byte(`{"initial":{"name":"x","gender":"y"},"read_only":["gender"]}`)
		f.addMember("a")
		f.addMember("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		a, b := f.member("a"), f.member("b")
		a.write("name", "z")
		f.requireSameState(a, b)
		want := []string{"2 gender=y", "2 name=x", "3 name=z"}
		require.Equal(t, want, a.history())
		require.Equal(t, want, b.history())
	})
}

// Many watchers, some of them slow, see the same changes under concurrent writes.
func TestWatch_ManyWatchersAgree(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		var wg sync.WaitGroup
		const watchers, writes = 200, 60
		var watches []*watch
		for i := range watchers {
			m := []*member{a, b}[i%2]
			w := m.watch(1, []string{"", "k/1", "none"}[i%3])
			watches = append(watches, w)
			wg.Go(func() {
				defer w.Close()
				for w.revision < 1+2*writes && w.poll(10*time.Second) {
					if i%10 == 0 {
						time.Sleep(50 * time.Millisecond)
					}
				}
			})
		}
		for n := range 2 {
			wg.Go(func() {
				for i := range writes {
					require.NoError(t, a.send(context.Background(), put(fmt.Sprintf("k/%d/%d", n, i), "v")).err)
				}
			})
		}
		wg.Wait()
		all := a.history()
		require.Len(t, all, 2*writes)
		for i, w := range watches {
			require.NoError(t, w.err)
			switch i % 3 {
			case 0:
				require.Equal(t, all, w.events)
			case 1:
				require.Len(t, w.events, writes)
			case 2:
				require.Empty(t, w.events)
			}
		}
	})
}

// A standby restored from a snapshot also has the earlier changes. Compacted revisions are rejected on every replica.
func TestWatch_IncludesHistoryFromSnapshot(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		f.requireSameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		b.start()
		f.registry.waitInSync("a", "b")
		a.write("after", "v")
		f.requireSameState(a, b)
		for _, m := range []*member{a, b} {
			w := m.watch(1, "")
			w.readUntil(a.state().Revision())
			require.Equal(t, "2 k=1", w.events[0])
			require.Contains(t, w.keys(), "after=v")
			w.Close()
		}
		compact := &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: a.state().Revision()}}}
		require.NoError(t, (<-a.sendAsync(compact)).err)
		f.requireSameState(a, b)
		for _, m := range []*member{a, b} {
			_, err := m.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 2})
			require.Equal(t, problem.Compacted, problem.CodeOf(err))
		}
	})
}

// A watch waits for a revision that the standby has not applied yet, but rejects one that the map has not reached.
func TestWatch_WaitsForLagButRejectsFutureRevision(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		removeFromInSync(f, b)
		release := b.disk.Stall("journal sync")
		a.write("k", "1")
		a.write("k", "2")
		go func() {
			time.Sleep(time.Second)
			release()
		}()
		w := b.watch(2, "")
		defer w.Close()
		w.readUntil(3)
		require.Equal(t, []string{"3 k=2"}, w.events)
		for _, m := range []*member{a, b} {
			_, err := m.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 4})
			require.Equal(t, problem.FutureRevision, problem.CodeOf(err))
			require.ErrorContains(t, err, "revision 4 is in the future: the map is at 3")
		}
	})
}

func TestWatch_EndsWhenReplicaStops(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
		w := a.watch(1, "")
		defer w.Close()
		replica := a.replica
		errC := make(chan error)
		go func() {
			for w.poll(time.Hour) {
			}
			errC <- w.err
		}()
		synctest.Wait()
		a.stop()
		require.Equal(t, problem.NoPrimary, problem.CodeOf(<-errC))
		_, err := replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
	})
}

// After a possible loss of acknowledged writes, an earlier revision never identifies a different state, and a watch
// from it is rejected.
func TestWatch_RejectsRevisionBeforeForcedFailover(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "both")
		f.requireSameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		lost := a.write("k", "lost")
		a.crash()
		b.start()
		f.registry.forceFailover("b")
		f.registry.waitInSync("b")
		b.write("k", "other")
		_, err := b.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: lost.Revision})
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
		e, err := b.entry(t.Context(), "k", kv.Session, lost.Revision)
		require.NoError(t, err)
		require.Greater(t, e.Mod, lost.Revision)
		a.start()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Equal(t, protocol.RoleStandby, a.replica.Status().Role)
	})
}

// A watch that starts far back, when the replica had no watchers, reaches the current revision without a further write.
func TestWatch_CatchesUpFromOldRevision(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.fixture.limitHistory(1 << 30)
		txn := &kv.Txn{}
		for i := range 1000 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
		}
		const changes = 64 * maxRunsPerScan
		for range 2*changes/len(txn.Then) + 1 {
			require.NoError(t, a.send(t.Context(), txn).err)
		}
		for i := range 600 { // few per run
			a.write(fmt.Sprint("k", i), "")
		}
		rev := a.state().Revision()
		w := a.watch(1, "k")
		defer w.Close()
		for w.revision < rev {
			require.True(t, w.poll(time.Second), "it stops at %s of %s", w.revision, rev)
		}
	})
}

// A key that has not changed can be watched from a compacted revision.
func TestWatch_ResumesUnchangedKeyAfterCompaction(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("quiet", "v")
		first := a.state().Revision()
		at := first
		for range 4 {
			a.write("busy", "v")
			time.Sleep(revisionSampleInterval)
		}
		time.Sleep(store.HistoryRetention)
		a.write("busy", "v")
		f.requireSameState(a, b)
		from, _ := b.state().History()
		require.Greater(t, from, at+1)
		for _, m := range []*member{a, b} {
			w, err := m.replica.Watch(t.Context(), &kv.WatchRequest{Key: "quiet", After: at})
			require.NoError(t, err)
			defer w.Close()
			_, err = m.replica.Watch(t.Context(), &kv.WatchRequest{Key: "busy", After: first})
			require.Equal(t, problem.Compacted, problem.CodeOf(err))
			a.write("quiet", m.name)
			e, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
			require.Equal(t, m.name, e.Entries[0].Value)
			at = e.Revision
		}
	})
}

// Idle watchers with a long progress interval must still learn of a revision from which they can resume at another
// replica, and must not stay at a replica that has lost its primary.
func TestIdleWatchers_ReportProgressAfterCompaction(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		var watches []*watch
		for range 3 * progressPerSweep {
			w := b.watch(kv.Empty, "quiet")
			defer w.Close()
			require.True(t, w.poll(0))
			watches = append(watches, w)
		}
		for range 3 {
			a.write("other", "v")
			time.Sleep(20 * time.Millisecond)
		}
		rev := a.state().Revision()
		require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: rev}}})).err)
		f.requireSameState(a, b)
		start := time.Now()
		for _, w := range watches {
			require.True(t, w.poll(time.Hour))
			require.Equal(t, rev, w.revision)
		}
		require.LessOrEqual(t, time.Since(start), sweepInterval)

		a.stop()
		for _, w := range watches {
			require.False(t, w.poll(time.Hour))
			require.Equal(t, problem.NotPrimary, problem.CodeOf(w.err))
		}
		require.LessOrEqual(t, time.Since(start), 3*sweepInterval)
	})
}

// A large part of the history expires at the same time. It is compacted in steps so that writes are not blocked.
func TestHistory_IsCompactedIncrementally(t *testing.T) {
	testsize.FullOnly(t)
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.fixture.limitHistory(1 << 30)
		txn := &kv.Txn{}
		for i := range 2000 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
		}
		for range 30 {
			require.NoError(t, a.send(t.Context(), txn).err)
		}
		time.Sleep(revisionSampleInterval)
		a.write("mark", "")
		before := a.seq()
		time.Sleep(2 * store.HistoryRetention)
		a.write("later", "")
		f.eventually("the history is short", func() bool {
			from, _ := b.state().History()
			return from >= a.state().Revision()-2
		})
		require.Greater(t, a.seq()-before, protocol.Seq(5), "a record for each step")
		f.requireSameState(a, b)
	})
}

// A slow watcher retains only the page it last returned. It rereads the rest and misses nothing.
func TestWatch_RetainsNoUnreadEvents(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
		const changes = 10
		large, value := &kv.Txn{}, string(make([]byte, kv.PageBytes/2))
		for i := range 3 {
			large.Then = append(large.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i), Value: value})
		}
		res, err := a.replica.Txn(t.Context(), large)
		require.NoError(t, err)
		for i := range changes {
			a.write(fmt.Sprint("k", i%10), "v")
		}
		w := a.watch(res.Revision-1, "k")
		defer w.Close()
		for i := range large.Then {
			e, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
			require.Len(t, e.Entries, 1)
			require.Equal(t, []any{res.Revision, i, i < 2, large.Then[i].Key}, []any{e.Revision, e.Offset, e.Partial, e.Entries[0].Key})
			runtime.GC()
			require.Nil(t, w.Watcher.(*watcher).unread.Value())
		}
		w.readUntil(a.state().Revision())
		require.Len(t, w.events, changes)
	})
}
