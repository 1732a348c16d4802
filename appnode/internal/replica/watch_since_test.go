package replica

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/access"
)

// A standby that was filled by a snapshot has the changes from before it, too. What the map has
// compacted is refused everywhere.
func TestWatchFromBeforeASnapshot(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.write("k", "1")
		r.sameState(a, b)
		b.crash()
		r.desk.waitInSync("a")
		trimmed(r, a)
		b.start()
		r.desk.waitInSync("a", "b")
		a.write("after", "v")
		r.sameState(a, b)
		for _, m := range []*member{a, b} {
			w := m.watch(1, "")
			w.reach(a.state().Revision())
			require.Equal(t, "2 k=1", w.seen[0])
			require.Contains(t, w.keys(), "after=v")
			w.Close()
		}
		compact := &kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: a.state().Revision()}}}
		require.NoError(t, (<-a.begin(compact)).err)
		r.sameState(a, b)
		for _, m := range []*member{a, b} {
			_, err := m.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 2})
			require.Equal(t, problem.Compacted, problem.CodeOf(err))
		}
	})
}

// A revision that this standby has not reached yet is waited for; one that the map has not
// reached is refused.
func TestWatchOfWhatIsStillToCome(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		outOfSync(r, b)
		release := b.disk.Stall("journal sync")
		a.write("k", "1")
		a.write("k", "2")
		go func() {
			time.Sleep(time.Second)
			release()
		}()
		w := b.watch(2, "")
		defer w.Close()
		w.reach(3)
		require.Equal(t, []string{"3 k=2"}, w.seen)
		for _, m := range []*member{a, b} {
			_, err := m.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 4})
			require.Equal(t, problem.FutureRevision, problem.CodeOf(err))
			require.ErrorContains(t, err, "revision 4 is still to come: the map is at 3")
		}
	})
}

func TestWatchEndsWithTheReplica(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, _ *member) {
		w := a.watch(1, "")
		defer w.Close()
		replica := a.replica
		ended := make(chan error)
		go func() {
			for w.look(time.Hour) {
			}
			ended <- w.err
		}()
		synctest.Wait()
		a.stop()
		require.Equal(t, problem.NoPrimary, problem.CodeOf(<-ended))
		_, err := replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
	})
}

// After acknowledged writes may have been lost, an earlier revision never names another state,
// and a watch from it is refused.
func TestWatchAfterAnOverride(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.write("k", "both")
		r.sameState(a, b)
		b.crash()
		r.desk.waitInSync("a")
		lost := a.write("k", "lost")
		a.crash()
		b.start()
		r.desk.override("b")
		r.desk.waitInSync("b")
		b.write("k", "other")
		_, err := b.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: lost.Revision})
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
		e, err := b.entry(t.Context(), "k", kv.Session, lost.Revision)
		require.NoError(t, err)
		require.Greater(t, e.Mod, lost.Revision)
		a.start()
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
		require.Equal(t, protocol.RoleStandby, a.replica.Status().Role)
	})
}

// A watch that begins far back, at a replica that had no watcher then, reaches the present without another write.
func TestWatchFromFarBack(t *testing.T) {
	inPair(t, func(t *testing.T, _ *rig, a, _ *member) {
		a.replica.opts.Siblings.historyLimit = 1 << 30
		txn := &kv.Txn{}
		for i := range 1000 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
		}
		const changes = 64 * lookRuns
		for range 2*changes/len(txn.Then) + 1 {
			require.NoError(t, a.send(t.Context(), txn).err)
		}
		for i := range 600 { // of which each run has few
			a.write(fmt.Sprint("k", i), "")
		}
		now := a.state().Revision()
		w := a.watch(1, "k")
		defer w.Close()
		for w.at < now {
			require.True(t, w.look(time.Second), "it stops at %s of %s", w.at, now)
		}
	})
}

// What has not changed can be watched from before the history.
func TestWatchOfAQuietKey(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.write("quiet", "v")
		first := a.state().Revision()
		at := first
		for range 4 {
			a.write("busy", "v")
			time.Sleep(markEvery)
		}
		time.Sleep(store.KeepHistory)
		a.write("busy", "v")
		r.sameState(a, b)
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

// Much of the history gets too old at the same time. It is forgotten in steps, so that no write waits for it.
func TestTheHistoryIsForgottenInSteps(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.replica.opts.Siblings.historyLimit = 1 << 30
		txn := &kv.Txn{}
		for i := range 2000 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
		}
		for range 30 {
			require.NoError(t, a.send(t.Context(), txn).err)
		}
		time.Sleep(markEvery)
		a.write("mark", "")
		before := a.seq()
		time.Sleep(2 * store.KeepHistory)
		a.write("later", "")
		r.eventually("the history is short", func() bool {
			from, _ := b.state().History()
			return from >= a.state().Revision()-2
		})
		require.Greater(t, a.seq()-before, protocol.Seq(5), "a record for each step")
		r.sameState(a, b)
	})
}

// Slow watchers that begin far back share what they have not sent, and each has little of it.
func TestSlowWatchersShareTheirEvents(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, _ *member) {
		const changes, watchers = 1000, 10
		for i := range changes {
			a.write(fmt.Sprint("k", i%10), "v")
		}
		var first *kv.Entry
		for range watchers {
			w := a.watch(kv.Empty, "k")
			defer w.Close()
			e, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
			if first == nil {
				first = e.Entries[0]
			}
			require.Same(t, first, e.Entries[0])
			require.Less(t, len(w.Watcher.(*watcher).found), 100)
			runtime.GC()
		}
		w := a.watch(kv.Empty, "k")
		defer w.Close()
		w.reach(a.state().Revision())
		require.Len(t, w.seen, changes)
	})
}

func TestOneUserLeavesWatchersToOthers(t *testing.T) {
	inPair(t, func(t *testing.T, _ *rig, a, _ *member) {
		watch := func(name string) error {
			ctx, err := access.For(access.WithPeer(t.Context(), access.Peer{Encrypted: true, Role: access.RoleMonitor}), name)
			require.NoError(t, err)
			w, err := a.replica.Watch(ctx, &kv.WatchRequest{Key: "k"})
			if err == nil {
				t.Cleanup(w.Close)
			}
			return err
		}
		for range maxWatchersOfOne {
			require.NoError(t, watch("ann"))
		}
		require.ErrorContains(t, watch("ann"), "user ann has 5000 watchers: that is the most for one client")
		require.NoError(t, watch("ben"))
		require.NoError(t, watch(protocol.RootUser))
	})
}
