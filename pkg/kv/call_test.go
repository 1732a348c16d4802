package kv

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCall_MustBeAlone(t *testing.T) {
	call, put := Op{Kind: OpCall, Value: "v"}, Op{Kind: OpPut, Key: "k"}
	nested := func(op Op) Op { return Op{Kind: OpTxn, Txn: &Txn{Then: []Op{op}}} }

	for name, test := range map[string]struct {
		txn                 Txn
		isRequest, isRecord bool
	}{
		"at the limit":    {Txn{Then: slices.Repeat([]Op{call}, MaxCalls)}, true, true},
		"beyond it":       {txn: Txn{Then: slices.Repeat([]Op{call}, MaxCalls+1)}},
		"with its writes": {txn: Txn{Then: []Op{call, nested(put)}}, isRecord: true},
		"with a put":      {txn: Txn{Then: []Op{call, put}}},
		"after a put":     {txn: Txn{Then: []Op{put, call}}},
		"nested":          {txn: Txn{Then: []Op{nested(call)}}},
		"conditional":     {txn: Txn{If: []Cond{Exists("k")}, Then: []Op{call}}},
		"in Else":         {txn: Txn{Else: []Op{call}}},
		"with a key":      {txn: Txn{Then: []Op{{Kind: OpCall, Key: "k"}}}},
		"a marked put":    {txn: Txn{IsFirstAttempt: true, Then: []Op{put}}},
	} {
		require.Equal(t, test.isRequest, test.txn.Check() == nil, name)
		require.Equal(t, test.isRecord, test.txn.CheckRecord() == nil, name)
	}
}

func TestCall_KeepsItsHashWhenRepeated(t *testing.T) {
	first := &Txn{IsFirstAttempt: true, Then: []Op{{Kind: OpCall, Value: "v"}}}
	encoded := string(AppendTxn(nil, first))
	require.Equal(t, first, NewDecoder(encoded).Txn())
	require.True(t, TxnWrites(encoded))

	require.Equal(t, first.Hash(), (&Txn{Then: first.Then}).Hash())
	require.NotEqual(t, first.Hash(), (&Txn{Then: []Op{{Kind: OpCall, Value: "w"}}}).Hash())
}
