package store

import (
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func at(epoch protocol.Epoch, seq protocol.Seq) protocol.Position {
	return protocol.Position{Epoch: epoch, Seq: seq}
}

func put(key, value string) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, Value: value} }
func del(key string) kv.Op        { return kv.Op{Kind: kv.OpDelete, Key: key} }
func get(key string) kv.Op        { return kv.Op{Kind: kv.OpRange, Key: key} }

// everything returns an operation on all keys.
func everything(kind kv.OpKind) kv.Op { return kv.Op{Kind: kind, End: kv.NoEnd} }

func do(ops ...kv.Op) *kv.Txn { return &kv.Txn{Then: ops} }

// carry executes a transaction as the next record. Its time is its seq.
func carry(t testing.TB, m *Map, txn *kv.Txn) Verdict {
	t.Helper()
	require.NoError(t, txn.Check())
	pos := at(max(1, m.position.Epoch), m.position.Seq+1)
	v, _, err := m.Execute(txn, pos, int64(pos.Seq), nil)
	require.NoError(t, err)
	return v
}

// write executes operations that must be accepted.
func write(t testing.TB, m *Map, ops ...kv.Op) {
	t.Helper()
	require.NoError(t, carry(t, m, do(ops...)).Err)
}

// contents returns the entries of a state in order.
func contents(s *state) (all []kv.Entry) {
	s.tree.Scan(func(p *packed) bool {
		all = append(all, p.unpack())
		return true
	})
	return all
}

func TestCloneChangesIndependently(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	c := m.View().Map(m.limit)
	write(t, c, put("a", "2"), put("b", "2"))
	write(t, m, del("a"))
	require.Empty(t, contents(&m.state))
	require.Zero(t, m.Bytes())
	require.Equal(t, []kv.Entry{
		{Key: "a", Value: "2", Create: 2, Mod: 3, Version: 2}, {Key: "b", Value: "2", Create: 3, Mod: 3, Version: 1},
	}, contents(&c.state))
}

// Readers take no lock. The race detector checks that the owner never modifies what
// they read.
func TestReadersShareViewsWithTheOwner(t *testing.T) {
	m := NewMap()
	fill := func(value string) {
		ops := make([]kv.Op, 200)
		for i := range ops {
			ops[i] = put(fmt.Sprint(i), value)
		}
		write(t, m, ops...)
	}
	views := make(chan *View, 4)
	var readers sync.WaitGroup
	for range 3 {
		readers.Go(func() {
			for v := range views {
				want := fmt.Sprint(v.Revision())
				for _, e := range contents(&v.state) {
					if e.Value != want {
						t.Errorf("key %s at %s is %s", e.Key, want, e.Value)
					}
				}
			}
		})
	}
	for range 30 {
		fill(fmt.Sprint(m.Revision() + 1))
		views <- m.View()
	}
	close(views)
	readers.Wait()
}

// A range is read in pages, all of the same revision, also as it was before.
func TestRangeInPages(t *testing.T) {
	const perPage = kv.PageBytes / (kv.EntryCost + len("0000v"))
	m := NewMap()
	ops := make([]kv.Op, 3*perPage)
	for i := range ops {
		ops[i] = put(fmt.Sprintf("%04d", i), "v")
	}
	write(t, m, ops...)
	v := m.View()
	write(t, m, everything(kv.OpDelete))
	for _, tc := range []struct {
		r     kv.RangeRequest
		first string
		n     int
		more  bool
	}{
		{kv.RangeRequest{End: kv.NoEnd}, "0000", len(ops), false},
		{kv.RangeRequest{Key: "0100", End: "0700"}, "0100", 600, false},
		{kv.RangeRequest{Key: "0100", End: "0700", Limit: 600}, "0100", 600, false},
		{kv.RangeRequest{Key: "0100", End: "0700", Limit: 200}, "0100", 200, true},
		{kv.RangeRequest{End: kv.NoEnd, Limit: perPage + 1}, "0000", perPage + 1, true},
		{kv.RangeRequest{Key: "0100"}, "0100", 1, false},
		{kv.RangeRequest{Key: "x", End: kv.NoEnd}, "", 0, false},
		{kv.RangeRequest{Key: "x"}, "", 0, false},
	} {
		res, err := v.Range(&tc.r)
		require.NoError(t, err)
		var keys []string
		for {
			entries, err := res.Next(t.Context())
			require.NoError(t, err)
			if len(entries) == 0 {
				break
			}
			require.LessOrEqual(t, len(entries), perPage)
			for _, e := range entries {
				keys = append(keys, e.Key)
			}
		}
		tc.r.At = v.Revision()
		was, err := m.View().Range(&tc.r)
		require.NoError(t, err)
		require.Equal(t, res.Count, was.Count)
		var again []string
		for _, e := range read(t, was) {
			again = append(again, e.Key)
		}
		require.Equal(t, keys, again)
		require.Equal(t, res.More, was.More)
		require.Len(t, keys, tc.n)
		require.IsIncreasing(t, append([]string{""}, keys...))
		require.Equal(t, tc.more, res.More, "%+v", tc.r)
		if tc.n > 0 {
			require.Equal(t, tc.first, keys[0])
		}
	}
}

func TestRecordsAreAppliedInOrder(t *testing.T) {
	m := NewMap()
	start := func(pos protocol.Position) error { return m.ApplyEpochStart(pos, nil) }
	require.NoError(t, start(at(3, 1)))
	payload := appendEffect(nil, &effect{txn: do(put("a", "1"))})
	for _, pos := range []protocol.Position{{}, at(3, 1), at(3, 3), at(2, 2)} {
		require.ErrorIs(t, start(pos), errOrder)
		err := m.ApplyTxn(pos, payload)
		require.ErrorIs(t, err, errOrder)
		err = m.ApplyProfile(pos, []byte("{}"))
		require.ErrorIs(t, err, errOrder)
	}
	require.NoError(t, start(at(4, 2)))
	require.Equal(t, at(4, 2), m.Position())
	require.Zero(t, m.Len())
	require.Equal(t, kv.Empty, m.Revision())
}

// After a fork, a revision that a client saw before never identifies another state.
func TestForkGivesNewRevisions(t *testing.T) {
	m := NewMap()
	write(t, m, put("old", "1"))
	known := m.Revision()
	id := serial(1, 1)
	lost := carry(t, m, named(id, do(put("old", "2"), put("new", "1"))))
	write(t, m, put("new", "2"))
	seen := m.Revision()
	err := m.ApplyEpochStart(at(2, m.position.Seq+1), AppendFork(nil, known))
	require.NoError(t, err)
	now := m.Revision()
	_, err = m.View().Range(&kv.RangeRequest{Key: "old", At: now - 1})
	require.Equal(t, problem.Compacted, problem.CodeOf(err), "earlier revisions may have named other states")
	require.GreaterOrEqual(t, now, seen+Leap)
	require.Equal(t, []kv.Entry{
		{Key: "new", Value: "2", Create: now - 1, Mod: now, Version: 2}, {Key: "old", Value: "2", Create: known, Mod: now - 1, Version: 2},
	}, contents(&m.state), "the order stays")
	again := carry(t, m, named(id, do(put("old", "2"), put("new", "1"))))
	require.True(t, again.Repeated)
	require.Less(t, lost.Revision, seen)
	require.Equal(t, now-1, again.Revision, "a repeated write gets the new one, too")
	err = m.ApplyEpochStart(at(3, m.position.Seq+1), []byte{0xff})
	require.ErrorIs(t, err, kv.ErrMalformed)
	require.Equal(t, now, m.Revision())

	require.NoError(t, m.ApplyEpochStart(at(3, m.position.Seq+1), AppendFork(nil, now-2)))
	e, _ := m.View().Get("old")
	require.Equal(t, m.Revision()-1, e.Mod)
	require.Equal(t, e.Mod, carry(t, m, named(id, do(put("old", "2"), put("new", "1")))).Revision, "also after another fork")
}
