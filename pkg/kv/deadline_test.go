package kv

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPrecise_IsValidated(t *testing.T) {
	put := func(ttl time.Duration) Op { return Op{Kind: OpPut, Key: "k", TTL: ttl, Precise: true} }
	for name, tc := range map[string]struct {
		op      Op
		wantErr string
	}{
		"shortest":     {op: put(time.Millisecond)},
		"longest":      {op: put(MaxTTL)},
		"read":         {op: Op{Kind: OpRange, Key: "k", Precise: true}},
		"too short":    {put(time.Millisecond - 1), "whole milliseconds"},
		"too long":     {put(MaxTTL + time.Millisecond), "whole milliseconds"},
		"no TTL":       {put(0), "can be precise"},
		"range":        {Op{Kind: OpRange, Key: "a", End: "b", Precise: true}, "can be precise"},
		"grant":        {Op{Kind: OpGrant, TTL: time.Second, Precise: true}, "can be precise"},
		"not precise":  {Op{Kind: OpPut, Key: "k", TTL: 1500 * time.Millisecond}, "whole seconds"},
		"deadline":     {Op{Kind: OpPut, Key: "k", Deadline: 5}, "set a TTL"},
		"copied lease": {Op{Kind: OpPut, Key: "k", Lease: DeadlineLease}, "use KeepLease"},
	} {
		err := (&Txn{Else: []Op{{Kind: OpTxn, Txn: &Txn{Then: []Op{tc.op}}}}}).Check()
		if tc.wantErr == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, tc.wantErr, name)
		}
	}
}

// The encoding is frozen: precise operations have kinds of their own, and WithTTLs is part of the source.
func TestPrecise_IsEncodedAsUnknownKind(t *testing.T) {
	for _, op := range []Op{{Kind: OpPut, TTL: 1500 * time.Millisecond, Precise: true}, {Kind: OpRange, Precise: true}} {
		require.Greater(t, OpKind(appendOp(nil, &op, "")[0]&opKind), OpRestore)
		require.Equal(t, op.Kind == OpPut, TxnWrites(string(AppendTxn(nil, &Txn{Then: []Op{op}}))))
	}

	const sourceOffset = 5
	require.Greater(t, Source(AppendRange(nil, &RangeRequest{WithTTLs: true})[sourceOffset]&^rangeUncounted), FromStage)
}

func TestHash_DistinguishesMillisecondsFromSeconds(t *testing.T) {
	seconds := &Txn{Then: []Op{{Kind: OpPut, Key: "k", TTL: 5 * time.Second}}}
	milliseconds := &Txn{Then: []Op{{Kind: OpPut, Key: "k", TTL: 5 * time.Millisecond, Precise: true}}}
	require.NotEqual(t, seconds.Hash(), milliseconds.Hash())
}

func TestInstant_SubDoesNotOverflow(t *testing.T) {
	require.Equal(t, MaxTTL, MaxInstant.Sub(1))
	require.Equal(t, -MaxTTL, Instant(1).Sub(MaxInstant))
	require.Zero(t, Expiry{Deadline: 1, Now: MaxInstant}.Remaining())
}
