package store

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

var baseValue = strings.Repeat("0123456789", 1000)

// patchedPut returns a put as the primary receives it, which appends suffix to [baseValue].
func patchedPut(key, base, suffix string) kv.Op {
	op := kv.Op{Kind: kv.OpPut, Key: key}
	op.SetPatch((&kv.Differ{Searches: 100}).Patch(base, baseValue, baseValue+suffix))
	return op
}

// Every patch applies to the state before the transaction, even if an earlier operation has replaced or deleted its base.
func TestPatch_StoresWholeValues(t *testing.T) {
	p := newClockedPair(t)
	p.write(put("root", baseValue), put("old", baseValue))
	start := p.primary.Revision()

	root := patchedPut("root", "root", "a")
	root.TTL = time.Minute
	nested := kv.Op{Kind: kv.OpTxn, Txn: newTxn(patchedPut("split", "root", "c"))}
	eval := p.write(root, kv.Op{Kind: kv.OpDelete, Key: "old"}, patchedPut("new", "old", "b"), nested)

	require.Equal(t, 3*(len(baseValue)+1), eval.CopiedBytes)
	require.EqualValues(t, eval.CopiedBytes, p.standby.TotalCopiedBytes())

	require.Equal(t, encode(t, p.primary.ReadView()), encode(t, p.standby.ReadView()))
	events, err := reload(t, p.standby).ReadView().Watch(&kv.WatchRequest{End: kv.NoEnd, After: start}, 1<<20, new([]*Run))
	require.NoError(t, err)

	values := map[string]string{}
	for _, e := range events.Items[0].Entries {
		values[e.Key] = e.Value
	}
	require.Equal(t, map[string]string{"root": baseValue + "a", "old": "", "new": baseValue + "b", "split": baseValue + "c"}, values)
}

func TestPatch_IsNeverAppliedToAnotherBase(t *testing.T) {
	for name, base := range map[string]kv.Op{
		"changed": put("k", "x"+baseValue[1:]),
		"shorter": put("k", baseValue[:500]),
		"missing": put("other", baseValue),
	} {
		t.Run(name, func(t *testing.T) {
			txn := newTxn(put("first", "v"), patchedPut("k", "k", "a"))
			intact, diverged := NewMap(), NewMap()
			write(t, intact, put("k", baseValue))
			write(t, diverged, base)
			before := encode(t, diverged.ReadView())
			next := at(diverged.position.Epoch, diverged.position.Seq+1)

			// As a primary.
			eval, _, err := diverged.Execute(txn, next, 1, nil)
			require.NoError(t, err)
			require.Equal(t, problem.BadRequest, problem.CodeOf(eval.Err))
			require.Equal(t, before, encode(t, diverged.ReadView()))

			// As a standby.
			_, record, err := intact.Execute(txn, next, 1, nil)
			require.NoError(t, err)
			require.Less(t, len(record), 200)
			require.ErrorIs(t, diverged.ApplyTxn(next, record), kv.ErrPatchMismatch)
			require.Equal(t, before, encode(t, diverged.ReadView()))
		})
	}
}
