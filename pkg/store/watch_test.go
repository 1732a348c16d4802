package store

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// watched returns all events of a watch, whole.
func watched(t require.TestingT, v *View, w kv.WatchRequest, limit int) (all []kv.Event) {
	var buf []*Run
	for w.After < v.Revision() {
		before := w
		events, err := v.Watch(&w, limit, &buf)
		require.NoError(t, err)
		for _, e := range events.Found {
			require.Equal(t, w.Passed, e.Place)
			require.True(t, w.Take(&e))
			if e.Place > 0 {
				last := &all[len(all)-1]
				require.Equal(t, last.Revision, e.Revision)
				last.Entries = append(last.Entries, e.Entries...)
				if last.Before != nil {
					last.Before = append(last.Before, e.Before...)
				}
				continue
			}
			e.Partial = false
			all = append(all, e)
		}
		if w.Passed == 0 {
			w.After = max(w.After, events.Seen)
		}
		require.NotEqual(t, before, w, "it goes on")
	}
	return all
}

// One deletion can have more changes than a watcher may hold. It gets them in parts, with what each key was before
// the transaction, also where that changed a key twice.
func TestWatchesOfALargeTransaction(t *testing.T) {
	const keys = 5*partChanges + 7
	m := NewMap()
	ops := make([]kv.Op, keys)
	for i := range ops {
		ops[i] = put(fmt.Sprintf("k%05d", i), fmt.Sprint(i))
	}
	write(t, m, ops...)
	write(t, m, put("k00003", "new"), put("x", ""), kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
	write(t, m, put("last", ""))
	v := m.View()
	for _, tc := range []struct {
		key, end string
		changes  int
	}{{"", kv.NoEnd, keys + 2}, {"k", "l", keys + 1}, {"k0100", "k0200", 1000}, {"k03000", "", 1}, {"k05000", kv.NoEnd, keys - 5000 + 1}, {"y", "z", 0}} {
		for _, limit := range []int{1, 100} {
			w := kv.WatchRequest{Key: tc.key, End: tc.end, After: 2, Before: true}
			events := watched(t, v, w, limit)
			if kv.Covers(tc.key, tc.end, "last") {
				events = events[:len(events)-1]
			}
			if tc.changes == 0 {
				require.Empty(t, events)
				continue
			}
			require.Len(t, events, 1)
			require.Len(t, events[0].Entries, tc.changes, "%+v", tc)
			for i, e := range events[0].Entries {
				before := events[0].Before[i]
				if e.Key == "x" {
					require.Nil(t, before)
					continue
				}
				require.Equal(t, e.Key, before.Key)
				require.Equal(t, kv.Revision(2), before.Mod)
			}
		}
	}
}

// A watcher that has a part of a large transaction keeps only that part unpacked.
func TestAPartOfALargeTransactionTakesLittleMemory(t *testing.T) {
	m := NewMap()
	ops := make([]kv.Op, 100_000)
	for i := range ops {
		ops[i] = put(fmt.Sprintf("k%05d", i), "")
	}
	write(t, m, ops...)
	write(t, m, kv.Op{Kind: kv.OpDelete, Key: "k", End: "l"})
	v := m.View()
	before := heapInUse()
	events, err := v.Watch(&kv.WatchRequest{End: kv.NoEnd, After: 2, Passed: 50_000, Before: true}, 256, new([]*Run))
	require.NoError(t, err)
	require.Len(t, events.Found, 1)
	require.LessOrEqual(t, len(events.Found[0].Entries), partChanges)
	require.Less(t, heapInUse()-before, int64(1<<20))
	runtime.KeepAlive(events)
}

func heapInUse() int64 {
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}
