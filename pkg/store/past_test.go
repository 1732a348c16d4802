package store

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

func TestRevisionsThatCannotBeRead(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	write(t, m, put("a", "2"))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: 3})
	for at, code := range map[kv.Revision]problem.Code{2: problem.Compacted, 4: problem.FutureRevision} {
		_, err := m.View().Range(&kv.RangeRequest{End: kv.NoEnd, At: at})
		require.Equal(t, code, problem.CodeOf(err))
	}
	for _, at := range []kv.Revision{3, 4} {
		require.Error(t, carry(t, m, do(kv.Op{Kind: kv.OpCompact, At: at})).Err)
	}
}

// read returns the entries of an answer.
func read(t *testing.T, res *kv.RangeResult) (all []kv.Entry) {
	for {
		entries, err := res.Next(t.Context())
		require.NoError(t, err)
		if len(entries) == 0 {
			return all
		}
		for _, e := range entries {
			all = append(all, *e)
		}
	}
}

func TestTheHistoryGivesMemoryBack(t *testing.T) {
	m := NewMap()
	for i := range 1000 {
		write(t, m, put("k", fmt.Sprint(i)))
	}
	_, bytes := m.History()
	require.InDelta(t, 1000*(entryOverhead+20), bytes, 5000)
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Excess(bytes / 2)})
	_, left := m.History()
	require.InDelta(t, bytes/2, left, 10_000)
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision()})
	_, left = m.History()
	require.Less(t, left, int64(2*(entryOverhead+20)))
}

// So it does where a few changes take all of it.
func TestTheHistoryOfLargeValuesGivesMemoryBack(t *testing.T) {
	m := NewMap()
	for range 20 {
		write(t, m, put("k", strings.Repeat("x", kv.MaxValue)))
	}
	_, bytes := m.History()
	require.Greater(t, bytes, int64(18*kv.MaxValue))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Excess(bytes)})
	_, left := m.History()
	require.Less(t, left, int64(3*kv.MaxValue))
}

func TestTheNumberOfKeysInARange(t *testing.T) {
	m := NewMap()
	for i := range 500 {
		write(t, m, put(fmt.Sprintf("%03d", i), ""))
	}
	for _, tc := range []struct {
		key, end string
		count    int
	}{{"100", "", 1}, {"x", "", 0}, {"100", "200", 100}, {"", kv.NoEnd, 500}, {"499", kv.NoEnd, 1}, {"5", "6", 0}, {"0005", "002", 1}} {
		res, err := m.View().Range(&kv.RangeRequest{Key: tc.key, End: tc.end, Limit: 1})
		require.NoError(t, err)
		require.Equal(t, tc.count, res.Count, "%q to %q", tc.key, tc.end)
	}
}

func grant(id kv.LeaseID) kv.Op { return kv.Op{Kind: kv.OpGrant, Lease: id, TTL: time.Minute} }

func TestLeasesEndWithTheirKeys(t *testing.T) {
	m := NewMap()
	leased := func(key string, id kv.LeaseID) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, Value: "v", Lease: id} }
	write(t, m, grant(7))
	v := carry(t, m, do(kv.Op{Kind: kv.OpPut, Key: "chosen", TTL: time.Minute}))
	chosen := v.Outcome.Op(0).Lease.ID
	require.NotZero(t, chosen)
	write(t, m, leased("a", 7), leased("b", 7), leased("c", chosen), put("free", ""))
	write(t, m, leased("b", chosen)) // it belongs to the other one now
	write(t, m, kv.Op{Kind: kv.OpPut, Key: "a", Value: "new", KeepLease: true})
	write(t, m, kv.Op{Kind: kv.OpPut, Key: "free", KeepValue: true, Lease: 7})

	for name, m := range map[string]*Map{"map": m.View().Map(m.limit), "snapshot": decoded(t, m)} {
		l, ok := m.Lease(7, true)
		require.True(t, ok)
		require.Equal(t, kv.Lease{ID: 7, TTL: time.Minute, Keys: []string{"a", "free"}}, l, name)
		e, _ := m.View().Get("a")
		require.Equal(t, "new", e.Value)
		before := m.Revision()
		v := carry(t, m, do(kv.Op{Kind: kv.OpRevoke, Lease: 7}))
		require.Equal(t, 2, v.Outcome.Op(0).Count)
		require.Equal(t, before+1, m.Revision())
		_, there := m.View().Get("a")
		require.False(t, there)
		_, there = m.View().Get("b")
		require.True(t, there)
		_, ok = m.Lease(7, false)
		require.False(t, ok)
		write(t, m, grant(7)) // it begins without keys
		l, _ = m.Lease(7, true)
		require.Empty(t, l.Keys)
	}
	for code, op := range map[problem.Code]kv.Op{
		problem.LeaseExists:   grant(7),
		problem.LeaseNotFound: leased("x", 8),
		problem.KeyNotFound:   {Kind: kv.OpPut, Key: "absent", KeepValue: true},
	} {
		txn := named(kv.ID{Key: string(code)}, do(op))
		require.Equal(t, code, problem.CodeOf(carry(t, m, txn).Err))
		again := carry(t, m, txn)
		require.True(t, again.Repeated)
		require.Equal(t, code, problem.CodeOf(again.Err))
	}
}

func decoded(t *testing.T, m *Map) *Map {
	got, err := DecodeMap(bytes.NewReader(encode(t, m.View())))
	require.NoError(t, err)
	return got
}

// A watcher that is far behind looks at a part of the changes at a time.
func TestWatchesReadTheChangesInPieces(t *testing.T) {
	m := NewMap()
	const last = 10*runChanges + 10
	for i := range last {
		write(t, m, put(fmt.Sprint("k", 1+i%3), fmt.Sprint(i)), del(fmt.Sprint("k", 1+(i+1)%3)))
	}
	v := m.View()
	for _, w := range []kv.WatchRequest{{Key: "k1"}, {Key: "k", End: "l", Before: true}, {Key: "x"}} {
		w.After = kv.Empty
		events := watched(t, v, w, 3)
		var want []kv.Event
		values := map[string]*kv.Entry{}
		m.past.ascend(func(c change) bool {
			now := c.now.entry()
			if !kv.Covers(w.Key, w.End, now.Key) {
				return true
			}
			if len(want) == 0 || want[len(want)-1].Revision != now.Mod {
				want = append(want, kv.Event{Revision: now.Mod})
			}
			e := &want[len(want)-1]
			if e.Entries = append(e.Entries, now); w.Before {
				e.Before = append(e.Before, values[now.Key])
			}
			if values[now.Key] = now; now.Deleted() {
				delete(values, now.Key)
			}
			return true
		})
		require.Equal(t, want, events)
	}
	write(t, m, kv.Op{Kind: kv.OpCompact, At: 100})
	_, _, err := m.View().Changes(98, 1, nil)
	require.Equal(t, problem.Compacted, problem.CodeOf(err))
	_, _, err = m.View().Changes(99, 1, nil)
	require.NoError(t, err)
}

// After a node was started again, thousands of watches go on from before the history. None searches all of it.
func TestManyWatchesFromBeforeTheHistory(t *testing.T) {
	testsize.FullOnly(t)
	m := NewMap()
	m.KeepDeletions(MaxDeletions)
	ops := make([]kv.Op, 2000)
	change := func(part int) {
		for i := range ops {
			ops[i] = put(fmt.Sprint("key-", part, "-", i), fmt.Sprint(part))
		}
		write(t, m, ops...)
	}
	write(t, m, put("quiet", ""))
	at := m.revision
	for part := range 100 {
		change(part)
	}
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.revision, Auto: true})
	for part := range 100 {
		change(part)
	}
	began := time.Now()
	v := m.View()
	for i := range 10_000 {
		if i%100 == 0 { // the history grows meanwhile
			write(t, m, put("new", ""))
			v = m.View()
		}
		_, err := v.Resume(&kv.WatchRequest{Key: "quiet", Resumed: true}, at)
		require.NoError(t, err)
		_, err = v.Resume(&kv.WatchRequest{Key: fmt.Sprint("key-7-", i%len(ops)), Resumed: true}, at)
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
	}
	require.Less(t, time.Since(began), 20*time.Second, "a search for each takes minutes")
}
