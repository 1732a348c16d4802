package store

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// executeWithShortKeys runs txn as a primary below feature level 3 does, and returns its record.
func executeWithShortKeys(t *testing.T, m *Map, txn *kv.Txn) (Evaluation, []byte) {
	t.Helper()
	require.NoError(t, txn.Check())

	next := NextRecord{Position: at(1, m.position.Seq+1), Clock: 1, ShortKeysOnly: true}
	eval, payload, err := m.ExecuteMetered(new(Meter), txn, next, nil)
	require.NoError(t, err)
	return eval, payload
}

func TestShortKeysOnly_RejectsLongWrites(t *testing.T) {
	long := strings.Repeat("k", kv.MaxShortKey+1)
	restore := kv.Restore{Step: kv.StepAdd, ID: 1, Entries: []kv.BackupEntry{{Entry: kv.Entry{Key: long, Create: 1, Mod: 1, Version: 1}}}}

	for name, txn := range map[string]*kv.Txn{
		"put":            newTxn(put("a", ""), put(long, "")),
		"untaken branch": {Else: []kv.Op{{Kind: kv.OpTxn, Txn: newTxn(put(long, ""))}}},
		"restore":        newTxn(restore.Op()),
	} {
		eval, _ := executeWithShortKeys(t, NewMap(), withID(kv.ID{Key: "id"}, txn))
		require.Equal(t, problem.UnsupportedVersion, problem.CodeOf(eval.Err), name)
		require.False(t, eval.Recorded, name)
	}
}

// Each read and delete has its usual result, but its record passes the validation of 0.7.0.
func TestShortKeysOnly_RecordsNoLongKey(t *testing.T) {
	short := strings.Repeat("k", kv.MaxShortKey)
	bounds := []string{"a", short, short + "\x00", short + "aa", strings.Repeat("k", kv.MaxKey), "z"}

	var ops []kv.Op
	for i, key := range bounds {
		ops = append(ops, kv.Op{Kind: kv.OpRange, Key: key, Precise: true})
		for _, end := range append([]string{"", kv.NoEnd}, bounds[i:]...) {
			ops = append(ops, kv.Op{Kind: kv.OpRange, Key: key, End: end}, kv.Op{Kind: kv.OpDelete, Key: key, End: end, Prev: true})
		}
	}

	isInvalid := func(op *kv.Op) bool {
		return max(len(op.Key), len(op.End)) > kv.MaxShortKey+1 || (op.End == "" && len(op.Key) > kv.MaxShortKey)
	}
	for i, op := range ops {
		nested := &kv.Txn{If: []kv.Cond{kv.Exists(short + "c")}, Else: []kv.Op{op}}
		txn := newTxn(put("a", ""), put(short, ""), put("l", ""), kv.Op{Kind: kv.OpTxn, Txn: nested})
		hash := txn.Hash()

		reference, standby := NewMap(), NewMap()
		eval, payload := executeWithShortKeys(t, NewMap(), txn)
		require.Equal(t, hash, txn.Hash(), "the request is unmodified")
		require.Equal(t, execute(t, reference, txn).Outcome, eval.Outcome, i)
		require.NoError(t, standby.ApplyTxn(at(1, 1), payload))
		require.Equal(t, contents(&reference.state), contents(&standby.state), i)

		record, err := parseTxnRecord(payload)
		require.NoError(t, err)
		require.False(t, anyOp(record.txn, isInvalid), i)
	}
}

// After a registry rebuild, a primary may hold long keys before it learns the feature level.
func TestShortKeysOnly_KeepsExistingLongKeysUsable(t *testing.T) {
	long := strings.Repeat("k", kv.MaxKey)
	m := NewMap()
	txn := withID(kv.ID{Key: "id"}, newTxn(put(long, "")))
	require.NoError(t, execute(t, m, txn).Err)

	retry, _ := executeWithShortKeys(t, m, txn)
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
