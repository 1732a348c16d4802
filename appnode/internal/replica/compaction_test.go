package replica

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

func TestWatcherGrace_IsBounded(t *testing.T) {
	const flushed = 100 << 20
	start := time.Now()
	afterFlush := func() *watcherGrace {
		g := new(watcherGrace)
		require.EqualValues(t, 10, g.limit(historyState{10, 1 << 20, 2 * flushed}, start))
		require.EqualValues(t, 10, g.limit(historyState{11, 1<<20 + flushed, flushed}, start))
		return g
	}

	for name, test := range map[string]struct {
		after   time.Duration
		history int64 // bytes added since the flush
		keys    int64
		want    kv.Revision
	}{
		"within its time":     {after: watcherGraceTime - 1, want: 10},
		"after its time":      {after: watcherGraceTime, want: 20},
		"at its size":         {keys: flushed / 4, want: 10},
		"beyond its size":     {keys: flushed/4 + 1, want: 20},
		"after another flush": {history: flushed, keys: -flushed, want: 11},
	} {
		state := historyState{20, 1<<20 + flushed + test.history, flushed + test.keys}
		require.Equal(t, test.want, afterFlush().limit(state, start.Add(test.after)), name)
	}
}

// The watcher is between two requests while a flush exceeds the history, and other writes follow.
func TestCompaction_LetsWatchersPassLargeDeletion(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
		f.limitHistory(1 << 20)
		for i := range 12 {
			a.write(fmt.Sprint("k", i), string(make([]byte, 1<<20)))
		}
		a.write("message", "first")
		before := a.state().Revision()

		require.NoError(t, a.send(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, End: kv.NoEnd}}}).err)
		for range 10 {
			a.write("other", "v")
			time.Sleep(watcherGraceTime / 20)
		}
		w, err := a.replica.Watch(t.Context(), &kv.WatchRequest{Key: "message", After: before, Resumed: true})
		require.NoError(t, err)
		w.Close()

		f.eventually("the history is back within its limit", func() bool {
			_, bytes := a.state().History()
			return bytes <= 1<<20
		})
	})
}

// A summary watch gets no entries of a large flush. Its proxy must still learn that it has passed that revision, because
// UNSUBSCRIBE waits for that.
func TestWatch_ReportsProgressAfterSkippedFlush(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		var puts []kv.Op
		for i := range 5000 {
			puts = append(puts, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
		}
		require.NoError(t, a.send(t.Context(), &kv.Txn{Then: puts}).err)

		w, err := a.replica.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: a.state().Revision(), Summary: true})
		require.NoError(t, err)
		defer w.Close()
		require.NoError(t, a.send(t.Context(), &kv.Txn{Then: redisformat.FlushAllOps()}).err)

		start := time.Now()
		event, err := w.Next(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Equal(t, kv.Event{Revision: a.state().Revision()}, event)
		require.Zero(t, time.Since(start))
	})
}
