package store

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

var hop = kv.SessionID{1, 15: 2}

// serial returns an id in a session whose birth is the first record.
func serial(n, lowest uint64) kv.ID { return kv.ID{Session: hop, Birth: 1, Serial: n, Lowest: lowest} }

// named returns the transaction with the id.
func named(id kv.ID, t *kv.Txn) *kv.Txn {
	c := *t
	c.ID = id
	return &c
}

// A late copy gets the first answer, even if the state has changed. Another transaction
// with the same id is refused.
func TestEachTransactionIsCarriedOutOnce(t *testing.T) {
	for name, tc := range map[string]struct {
		txn   *kv.Txn
		out   kv.Outcome
		code  problem.Code
		again string
	}{
		"put":            {txn: do(put("a", "2")), out: kv.Outcome{Succeeded: true}},
		"delete":         {txn: do(del("gone")), out: kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 1}}}},
		"delete nothing": {txn: do(del("absent")), out: kv.Outcome{Succeeded: true}},
		"condition":      {txn: &kv.Txn{If: []kv.Cond{kv.Absent("a")}, Then: []kv.Op{put("a", "2")}}},
		"profile":        {txn: do(put("id", "2")), code: problem.NotUpdatable, again: "could not be updated"},
		"no room":        {txn: do(put("large", strings.Repeat("v", 4000))), code: problem.OutOfMemory, again: "no room"},
	} {
		for _, id := range []kv.ID{serial(1, 1), {Key: "mine"}} {
			t.Run(name+"/"+id.Key, func(t *testing.T) {
				m := NewMap()
				m.LimitBytes(2000)
				err := m.ApplyProfile(at(1, 1), []byte(`{"initial": {"id": "1", "a": "1", "gone": "x"}, "read_only": ["id"]}`))
				require.NoError(t, err)
				first := carry(t, m, named(id, tc.txn))
				require.True(t, first.Recorded, "also what changes nothing")
				require.Equal(t, tc.code, problem.CodeOf(first.Err))
				if first.Err == nil {
					require.Equal(t, tc.out, first.Outcome)
				}
				seq := m.position.Seq
				write(t, m, del("a"), put("absent", "there now"), put("gone", "back"))
				err = m.ApplyProfile(at(1, seq+2), []byte("{}"))
				require.NoError(t, err)
				m.LimitBytes(0)

				before := m.View()
				again := carry(t, m, named(id, tc.txn))
				require.True(t, again.Repeated)
				require.False(t, again.Recorded)
				require.Equal(t, seq, again.Seq)
				require.Equal(t, first.Revision, again.Revision)
				require.Equal(t, first.Outcome, again.Outcome)
				require.Equal(t, tc.code, problem.CodeOf(again.Err))
				if tc.again != "" {
					require.ErrorContains(t, again.Err, tc.again)
				}
				other := carry(t, m, named(id, do(put("b", "other"))))
				require.Equal(t, problem.IDReused, problem.CodeOf(other.Err))
				require.ErrorContains(t, other.Err, id.AsKey())
				require.False(t, other.Recorded)
				requireSame(t, before, m.View())
			})
		}
	}
}

// The stored answer includes the entries that the transaction read, up to a limit.
func TestAnswersKeepWhatWasRead(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"), put("big", strings.Repeat("v", maxAnswer)))
	read := func(key string) *kv.Txn { return do(get(key), put("b", "")) }
	small := carry(t, m, named(serial(1, 1), read("a")))
	require.Len(t, small.Outcome.Ops[0].Entries, 1)
	large := carry(t, m, named(serial(2, 1), read("big")))
	require.Len(t, large.Outcome.Ops[0].Entries, 1)
	require.Len(t, carry(t, m, named(kv.ID{Key: "k"}, read("a"))).Outcome.Ops[0].Entries, 1)

	require.Equal(t, small.Outcome, carry(t, m, named(serial(1, 1), read("a"))).Outcome)
	without := kv.Outcome{Succeeded: true, Cut: true, Ops: []kv.OpResult{{Count: 1}, {}}}
	require.Equal(t, without, carry(t, m, named(serial(2, 1), read("big"))).Outcome)
	require.Equal(t, without, carry(t, m, named(kv.ID{Key: "k"}, read("a"))).Outcome)
}

// No primary can create these records, so they must be reported as damaged.
func TestRecordsThatNoPrimaryMakes(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	carry(t, m, named(serial(7, 5), do(put("a", "2"))))
	carry(t, m, named(kv.ID{Key: "k"}, do(put("a", "3"))))
	other := kv.SessionID{9}
	good := appendEffect(nil, &effect{id: kv.ID{Session: other, Birth: 3, Serial: 1}, txn: do(put("a", "4"))})
	bad := map[string][]byte{"too long": append(slices.Clip(good), 0)}
	for n := range good {
		bad[fmt.Sprint("cut at ", n)] = good[:n]
	}
	for name, e := range map[string]*effect{
		"answered twice":     {id: serial(7, 5)},
		"below the lowest":   {id: serial(4, 4)},
		"key twice":          {id: kv.ID{Key: "k"}},
		"born at 0":          {id: kv.ID{Session: other, Serial: 1}},
		"born in the future": {id: kv.ID{Session: other, Birth: 4, Serial: 1}},
		"refusal":            {refused: refusal(len(refusals))},
		"empty key":          {txn: do(put("", "1"))},
		"value too long":     {txn: do(put("a", strings.Repeat("v", kv.MaxValue+1)))},
	} {
		if e.txn == nil {
			e.txn = do(put("a", "4"))
		}
		bad[name] = appendEffect(nil, e)
	}
	before := m.View()
	for name, payload := range bad {
		err := m.ApplyTxn(at(1, 4), payload)
		require.Error(t, err, name)
		requireSame(t, before, m.View())
	}
	err := m.ApplyTxn(at(1, 4), good)
	require.NoError(t, err)
}

func TestExpiredSessionsSayWhy(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	carry(t, m, named(serial(7, 5), do(put("a", "2"))))
	v := carry(t, m, named(serial(4, 1), do(put("a", "2"))))
	require.Equal(t, problem.SessionExpired, problem.CodeOf(v.Err))
	require.ErrorContains(t, v.Err, "request 4 of its session is no longer kept")
	v = carry(t, m, named(kv.ID{Session: kv.SessionID{9}, Serial: 1}, do(put("a", "2"))))
	require.Equal(t, problem.SessionExpired, problem.CodeOf(v.Err))
	require.ErrorContains(t, v.Err, "is not known: it began at seq 0")
	var p *problem.Error
	require.ErrorAs(t, v.Err, &p)
	require.Equal(t, uint64(2), p.Seq, "where a new session can be born")
}

// The limits are as documented.
func TestFullTables(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	txn, now := do(put("a", "2")), int64(2)
	execute := func(id kv.ID) Verdict {
		v, _, err := m.Execute(named(id, txn), at(1, m.position.Seq+1), now, nil)
		require.NoError(t, err)
		return v
	}
	for n := range uint64(MaxSessionAnswers) {
		execute(serial(n+1, 1))
	}
	v := execute(serial(MaxSessionAnswers+1, 1))
	require.Equal(t, problem.Overloaded, problem.CodeOf(v.Err))
	require.ErrorContains(t, v.Err, "20000 answers of the session are kept, from request 1 on")
	require.False(t, v.Recorded)
	require.True(t, execute(serial(MaxSessionAnswers, 1)).Repeated)

	session := func(n int) kv.ID {
		return kv.ID{Session: kv.SessionID{2, byte(n >> 8), byte(n)}, Birth: m.position.Seq, Serial: 1}
	}
	sessions := func() int {
		n, _ := m.Remembered()
		return n
	}
	ids := []kv.ID{serial(MaxSessionAnswers, 1)}
	for n := 1; n < MaxSessions; n++ {
		require.Equal(t, n, sessions())
		now++
		ids = append(ids, session(n))
		require.NoError(t, execute(ids[n]).Err)
	}
	require.Equal(t, MaxSessions, sessions())
	require.Equal(t, protocol.Seq(0), m.ids.horizon, "none was dropped")
	require.True(t, execute(ids[0]).Repeated)

	// A new session takes the place of the oldest ones. What they have written is refused for good.
	now++
	fresh := session(MaxSessions)
	require.NoError(t, execute(fresh).Err)
	const dropped = MaxSessions / droppedAtOnce
	require.Equal(t, MaxSessions-dropped+1, sessions())
	for n, id := range append(ids, fresh) {
		if v := execute(id); n < dropped {
			require.Equal(t, problem.SessionExpired, problem.CodeOf(v.Err))
			require.False(t, v.Recorded)
		} else {
			require.True(t, v.Repeated)
		}
	}
}

// One client leaves room for the keys of others. It gets the answers to its own for as long as all do.
func TestKeysOfOneClientAreBounded(t *testing.T) {
	m := NewMap()
	require.Equal(t, idLimits{10_000, 20_000, 1_000_000, 600_000}, m.ids.limits)
	m.ids.limits.keys, m.ids.limits.keysOfOne = 10, 6
	now := int64(1)
	send := func(key, client string) Verdict {
		v, _, err := m.Execute(named(kv.ID{Key: key}.ChosenBy(client), do(put(key, "v"))), at(1, m.position.Seq+1), now, nil)
		require.NoError(t, err)
		return v
	}
	for i := range 6 {
		require.NoError(t, send(fmt.Sprint("a", i), "ann").Err)
	}
	v := send("a6", "ann")
	require.Equal(t, problem.Overloaded, problem.CodeOf(v.Err))
	require.ErrorContains(t, v.Err, "6 keys of this client from the last 10m0s are kept, the most for one client")
	require.True(t, send("a5", "ann").Repeated)
	m = m.View().Map(0) // as after a restart
	m.ids.limits.keys, m.ids.limits.keysOfOne = 10, 6
	require.Error(t, send("a6", "ann").Err)
	for i := range 4 {
		require.NoError(t, send(fmt.Sprint("b", i), "bob").Err)
	}
	require.ErrorContains(t, send("b4", "bob").Err, "10 keys of the last 10m0s are kept")
	require.ErrorContains(t, send("c", "").Err, "10 keys of the last 10m0s are kept")

	now += int64(KeepFor) + 1
	require.NoError(t, send("a6", "ann").Err)
	_, keys := m.Remembered()
	require.Equal(t, 1, keys)
	_, found := m.get("c")
	require.False(t, found)
}
