package store

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// historyModel changes a map at random, and keeps a full copy of every state that it has had.
type historyModel struct {
	t                *testing.T
	random           *rand.Rand
	primary, standby *Map

	states map[kv.Revision][]kv.Entry
	oldest kv.Revision // the oldest revision that a backup may read
}

// replicate executes ops on the primary, and applies the record to the standby.
func (h *historyModel) replicate(ops ...kv.Op) {
	pos := at(max(1, h.primary.position.Epoch), h.primary.position.Seq+1)
	eval, record, err := h.primary.Execute(newTxn(ops...), pos, int64(pos.Seq), nil)
	require.NoError(h.t, err)
	require.NoError(h.t, eval.Err)

	if eval.IsExpiry {
		require.NoError(h.t, h.standby.ApplyExpiry(pos, record))
		h.replicate(ops...)
	} else if eval.Recorded {
		require.NoError(h.t, h.standby.ApplyTxn(pos, record))
	}
}

// startEpoch skips an epoch, so that a restore's revisions are above those of any earlier fork.
func (h *historyModel) startEpoch(payload []byte) {
	pos := at(h.primary.position.Epoch+2, h.primary.position.Seq+1)
	require.NoError(h.t, h.primary.ApplyEpochStart(pos, payload))
	require.NoError(h.t, h.standby.ApplyEpochStart(pos, payload))
}

func (h *historyModel) step() {
	key := fmt.Sprint(h.random.IntN(6))
	from, _ := h.primary.History()
	revision := h.primary.Revision()

	switch n := h.random.IntN(40); {
	case n == 0:
		h.startEpoch(AppendFork(nil, from))
		h.oldest = h.primary.Revision()
	case n == 1:
		h.startEpoch(nil)
		for _, step := range []kv.Step{kv.StepBegin, kv.StepSwap, kv.StepRelease} {
			h.replicate((&kv.Restore{Step: step, ID: 1, Replace: true, Revision: revision}).Op())
		}
		h.oldest = h.primary.Revision()
	case n < 6:
		h.primary, h.standby = h.standby, reload(h.t, h.primary)
	case n < 14 && from < revision:
		op := kv.Op{Kind: kv.OpCompact, At: revision - kv.Revision(h.random.Uint64N(uint64(revision-from))), Auto: n > 6}
		h.replicate(op)
		h.oldest = op.At
		if op.Auto {
			h.oldest--
		}
	case n < 19:
		h.replicate(kv.Op{Kind: kv.OpDelete, Key: key, End: kv.NoEnd})
	default:
		h.replicate(put(key, revision.String()), put(key+"/page", revision.String()))
	}

	h.states[h.primary.Revision()] = contents(&h.primary.state)
}

// checkBackup reads a revision from alternating replicas, and changes the map between the pages.
func (h *historyModel) checkBackup(revision kv.Revision) {
	request := kv.RangeRequest{End: kv.NoEnd, At: revision, Source: kv.ForBackup, WithTTLs: true, Limit: 3}
	var got []kv.Entry
	for more := true; more; h.step() {
		h.primary, h.standby = h.standby, h.primary
		page, err := h.standby.ReadView().Range(&request)
		if revision < h.oldest {
			require.Equal(h.t, problem.Compacted, problem.CodeOf(err))
			return
		}
		require.NoError(h.t, err)
		require.Equal(h.t, len(h.states[revision])-len(got), page.Count)

		for _, e := range page.Entries {
			got = append(got, *e)
			request.Key = kv.After(e.Key)
		}
		more = page.More
	}
	require.Equal(h.t, h.states[revision], got)
}

// Around the start of the history, a backup gets either the exact state or an error.
func TestHistory_BackupMatchesModel(t *testing.T) {
	for seed := range uint64(10) {
		h := historyModel{
			t: t, random: rand.New(rand.NewPCG(seed, 0)), primary: NewMap(), standby: NewMap(),
			states: map[kv.Revision][]kv.Entry{}, oldest: 1,
		}
		for range 100 {
			revision := h.oldest - 1 + kv.Revision(h.random.IntN(3))
			h.checkBackup(min(max(1, revision), h.primary.Revision()))
		}
	}
}

// Only the replica that served a full page retains its state. Any other must fail instead of returning the rest of a
// later state.
func TestHistory_BackupOfFlushOutlivesCompaction(t *testing.T) {
	m := NewMap()
	value := strings.Repeat("v", kv.PageBytes/2)
	write(t, m, put("a", value))
	write(t, m, put("b", value))
	before, want := m.Revision(), contents(&m.state)
	write(t, m, allKeys(kv.OpDelete))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision(), Auto: true})

	first, err := readBackupAt(m, before)
	require.NoError(t, err)
	require.Len(t, first.Entries, 1)
	write(t, m, put("b", "later"), put("c", "later"))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision(), Auto: true})

	next := &kv.RangeRequest{Key: kv.After("a"), End: kv.NoEnd, At: before, Source: kv.ForBackup, Node: "app1"}
	_, err = reload(t, m).ReadView().Range(next)
	require.Equal(t, problem.Compacted, problem.CodeOf(err))

	rest, err := m.ReadView().Range(next)
	require.NoError(t, err)
	require.Equal(t, want[1:], read(t, rest))
}
