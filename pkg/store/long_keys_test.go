package store

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// executeWithShortKeys runs txn as a primary below feature level 3 does.
func executeWithShortKeys(t *testing.T, m *Map, txn *kv.Txn) Evaluation {
	t.Helper()
	require.NoError(t, txn.Check())

	next := NextRecord{Position: at(1, m.position.Seq+1), Clock: 1, ShortKeysOnly: true}
	eval, _, err := m.ExecuteMetered(new(Meter), txn, next, nil)
	require.NoError(t, err)
	return eval
}

func TestShortKeysOnly_RejectsLongWrites(t *testing.T) {
	long := strings.Repeat("k", kv.MaxShortKey+1)
	restore := kv.Restore{Step: kv.StepAdd, ID: 1, Entries: []kv.BackupEntry{{Entry: kv.Entry{Key: long, Create: 1, Mod: 1, Version: 1}}}}

	for name, txn := range map[string]*kv.Txn{
		"put":            newTxn(put("a", ""), put(long, "")),
		"untaken branch": {Else: []kv.Op{{Kind: kv.OpTxn, Txn: newTxn(put(long, ""))}}},
		"restore":        newTxn(restore.Op()),
	} {
		eval := executeWithShortKeys(t, NewMap(), withID(kv.ID{Key: "id"}, txn))
		require.Equal(t, problem.UnsupportedVersion, problem.CodeOf(eval.Err), name)
		require.False(t, eval.Recorded, name)
	}
}

// After a registry rebuild, a primary may hold long keys before it learns the feature level.
func TestShortKeysOnly_KeepsExistingLongKeysUsable(t *testing.T) {
	long := strings.Repeat("k", kv.MaxKey)
	m := NewMap()
	txn := withID(kv.ID{Key: "id"}, newTxn(put(long, "")))
	require.NoError(t, execute(t, m, txn).Err)

	retry := executeWithShortKeys(t, m, txn)
	require.NoError(t, retry.Err)

	executeWithShortKeys(t, m, newTxn(del(long)))
	require.Zero(t, m.Len())
}

func TestParseProfile_RejectsLongKeys(t *testing.T) {
	short := strings.Repeat("k", kv.MaxShortKey)
	for _, format := range []string{`{"initial":{%q:""}}`, `{"read_only":[%q]}`} {
		_, err := ParseProfile(fmt.Appendf(nil, format, short))
		require.NoError(t, err)

		_, err = ParseProfile(fmt.Appendf(nil, format, short+"k"))
		require.ErrorContains(t, err, "1025 bytes, limit 1024")
	}
}
