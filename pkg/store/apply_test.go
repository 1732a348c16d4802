package store

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func TestApply_EnforcesRecordOrder(t *testing.T) {
	m := NewMap()
	start := func(pos protocol.Position) error { return m.ApplyEpochStart(pos, nil) }
	require.NoError(t, start(at(3, 1)))
	payload := appendTxnRecord(nil, &txnRecord{txn: newTxn(put("a", "1"))})
	for _, pos := range []protocol.Position{{}, at(3, 1), at(3, 3), at(2, 2)} {
		require.ErrorIs(t, start(pos), errOutOfOrder)
		err := m.ApplyTxn(pos, payload)
		require.ErrorIs(t, err, errOutOfOrder)
		err = m.ApplyProfile(pos, []byte("{}"))
		require.ErrorIs(t, err, errOutOfOrder)
	}
	require.NoError(t, start(at(4, 2)))
	require.Equal(t, at(4, 2), m.Position())
	require.Zero(t, m.Len())
	require.Equal(t, kv.Empty, m.Revision())
}

// After a fork, a revision that a client has observed never identifies a different state.
func TestFork_RenumbersRevisions(t *testing.T) {
	m := NewMap()
	write(t, m, put("old", "1"))
	known := m.Revision()
	id := serial(1, 1)
	lost := execute(t, m, withID(id, newTxn(put("old", "2"), put("new", "1"))))
	write(t, m, put("new", "2"))
	observed := m.Revision()
	err := m.ApplyEpochStart(at(2, m.position.Seq+1), AppendFork(nil, known))
	require.NoError(t, err)
	current := m.Revision()
	_, err = m.ReadView().Range(&kv.RangeRequest{Key: "old", At: current - 1})
	require.Equal(t, problem.Compacted, problem.CodeOf(err), "earlier revisions may have identified other states")
	require.GreaterOrEqual(t, current, observed+RevisionBump)
	require.Equal(t, []kv.Entry{
		{Key: "new", Value: "2", Create: current - 1, Mod: current, Version: 2}, {Key: "old", Value: "2", Create: known, Mod: current - 1, Version: 2},
	}, contents(&m.state), "the order is preserved")
	retry := execute(t, m, withID(id, newTxn(put("old", "2"), put("new", "1"))))
	require.True(t, retry.Duplicate)
	require.Less(t, lost.Revision, observed)
	require.Equal(t, current-1, retry.Revision, "a retry also reports the new revision")
	err = m.ApplyEpochStart(at(3, m.position.Seq+1), []byte{0xff})
	require.ErrorIs(t, err, kv.ErrMalformed)
	require.Equal(t, current, m.Revision())

	require.NoError(t, m.ApplyEpochStart(at(3, m.position.Seq+1), AppendFork(nil, current-2)))
	e, _ := m.ReadView().Get("old")
	require.Equal(t, m.Revision()-1, e.Mod)
	require.Equal(t, e.Mod, execute(t, m, withID(id, newTxn(put("old", "2"), put("new", "1")))).Revision, "also after another fork")
}
