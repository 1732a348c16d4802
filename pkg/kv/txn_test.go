package kv

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestCond_Holds(t *testing.T) {
	present := &Entry{Key: "k", Value: "m", Create: 3, Mod: 7, Version: 2, Lease: 5}
	number := func(target Target, op Operator, numbers ...uint64) Cond {
		return Cond{Key: "k", Target: target, Operator: op, Numbers: numbers}
	}
	value := func(op Operator, v string) Cond { return Cond{Key: "k", Target: TargetValue, Operator: op, Value: v} }
	for _, tc := range []struct {
		cond            Cond
		present, absent bool // expected result if the key exists, and if it does not
	}{
		{Exists("k"), true, false},
		{Absent("k"), false, true},
		{number(TargetMod, Equal, 7), true, false},
		{number(TargetMod, Equal, 1, 7), true, false},
		{number(TargetMod, Equal, 0, 1), false, true},
		{number(TargetMod, Equal), false, false},
		{number(TargetMod, NotEqual, 1, 7), false, true},
		{number(TargetMod, NotEqual), true, true},
		{number(TargetMod, Less, 7), false, true},
		{number(TargetMod, Less, 8), true, true},
		{number(TargetMod, Greater, 6), true, false},
		{number(TargetMod, Greater, 7), false, false},
		{number(TargetCreate, Equal, 3), true, false},
		{number(TargetVersion, Equal, 2), true, false},
		{number(TargetLease, Equal, 5), true, false},
		{number(TargetLease, Equal, 0), false, true},
		{value(Equal, "m"), true, false},
		{value(Equal, ""), false, false},
		{value(NotEqual, "n"), true, false},
		{value(NotEqual, "m"), false, false},
		{value(Less, "n"), true, false},
		{value(Less, "m"), false, false},
		{value(Greater, "a"), true, false},
		{value(Greater, "m"), false, false},
	} {
		require.NoError(t, (&Txn{If: []Cond{tc.cond}}).Check())
		require.Equal(t, tc.present, tc.cond.Holds(present, 0), "%+v, and the key is there", tc.cond)
		require.Equal(t, tc.absent, tc.cond.Holds(nil, 0), "%+v, and the key is absent", tc.cond)
	}
}

func TestTxn_Check(t *testing.T) {
	long, large := strings.Repeat("k", MaxKey), strings.Repeat("v", MaxValue)
	put := func(key, value string) Op { return Op{Kind: OpPut, Key: key, Value: value} }
	remove := func(key, end string) Op { return Op{Kind: OpDelete, Key: key, End: end} }
	many := func(n int) (ops []Op) {
		for i := range n {
			ops = append(ops, put(string(rune('a'+i)), large[:1<<20]))
		}
		return ops
	}
	for name, tc := range map[string]struct {
		txn     Txn
		wantErr string // empty if valid
	}{
		"nothing":          {Txn{}, ""},
		"longest":          {Txn{Then: []Op{put(long, large), remove("", NoEnd)}}, ""},
		"prefix":           {Txn{Then: []Op{remove(long, PrefixEnd(long)), remove(long+"\x00", PrefixEnd(long))}}, ""},
		"once in each":     {Txn{Then: []Op{put("a", "")}, Else: []Op{put("a", "")}}, ""},
		"read and written": {Txn{Then: []Op{put("a", ""), {Kind: OpRange, Key: "a"}}}, ""},
		"largest":          {Txn{Then: many(7)}, ""},

		"too much":          {Txn{Then: many(8)}, "request too large: 838"},
		"too much in total": {Txn{Then: many(4), Else: many(4)}, "request too large: 838"},
		"too much nested":   {Txn{Then: append(many(4), Op{Kind: OpTxn, Txn: &Txn{Else: many(4)}})}, "request too large: 838"},
		"too much to compare": {
			Txn{If: slices.Repeat([]Cond{{Key: "a", Target: TargetValue, Value: strings.Repeat("v", MaxValue)}}, 6)},
			"request too large: 943",
		},
		"value to compare": {Txn{If: []Cond{{Key: "a", Target: TargetValue, Value: strings.Repeat("v", MaxValue+1)}}}, "limit 1572864"},
		"too many numbers": {Txn{If: []Cond{{Key: "a", Numbers: make([]uint64, MaxTxn)}}}, "request too large: 838"},

		"value":                    {Txn{Then: []Op{put("a", large+"v")}}, `value of key "a" is too large: 1572865 bytes`},
		"no key":                   {Txn{Then: []Op{put("", "")}}, "key is empty"},
		"long key":                 {Txn{Else: []Op{put(long+"k", "")}}, "too long: 8193 bytes"},
		"twice":                    {Txn{Then: []Op{put("b", ""), put("a", ""), remove("b", "")}}, `key "b" is written twice`},
		"no operation":             {Txn{Then: []Op{{Key: "a"}}}, "unknown operation 0"},
		"no transaction":           {Txn{Then: []Op{{Kind: OpTxn}}}, "missing nested transaction"},
		"within":                   {Txn{Then: []Op{{Kind: OpTxn, Txn: &Txn{Then: []Op{put("", "")}}}}}, "key is empty"},
		"limit":                    {Txn{Then: []Op{{Kind: OpRange, Key: "a", Limit: -1}}}, "invalid limit -1"},
		"large limit":              {Txn{Then: []Op{{Kind: OpRange, Key: "a", Limit: aboveMaxLimit()}}}, fmt.Sprint("limit ", aboveMaxLimit())},
		"put with range end":       {Txn{Then: []Op{{Kind: OpPut, Key: "a", End: "b"}}}, "must not have a range end"},
		"backwards":                {Txn{Then: []Op{remove("b", "a")}}, `end "a" is before start "b"`},
		"long end":                 {Txn{Then: []Op{remove("b", long+"kk")}}, "keys are limited to 8192 bytes"},
		"condition":                {Txn{If: []Cond{{Key: ""}}}, "key is empty"},
		"target":                   {Txn{If: []Cond{{Key: "a", Target: TargetUnwritten + 1}}}, "unknown condition"},
		"operator":                 {Txn{If: []Cond{{Key: "a", Operator: Greater + 1}}}, "unknown condition"},
		"less without number":      {Txn{If: []Cond{{Key: "a", Operator: Less}}}, "exactly one number, got 0"},
		"greater with two numbers": {Txn{If: []Cond{{Key: "a", Operator: Greater, Numbers: []uint64{1, 2}}}}, "exactly one number, got 2"},
	} {
		t.Run(name, func(t *testing.T) {
			err := tc.txn.Check()
			if tc.wantErr == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorContains(t, err, tc.wantErr)
			require.Contains(t, []problem.Code{problem.BadRequest, problem.TooLarge}, problem.CodeOf(err))
			require.Less(t, len(err.Error()), 400)
		})
	}
}

func TestTxn_SizeAndHashMatchEncoding(t *testing.T) {
	for seed := range uint64(500) {
		txn := gen{rand.New(rand.NewPCG(seed, 2))}.txn(maxDepth)
		b := AppendBranches(nil, txn)
		require.LessOrEqual(t, len(b), txn.Size())
		require.Equal(t, txn.Hash(), NewDecoder(string(b)).Branches().Hash())
	}
}

func TestTxn_Writes(t *testing.T) {
	read, put, remove := Op{Kind: OpRange}, Op{Kind: OpPut}, Op{Kind: OpDelete}
	nest := func(op Op) Op { return Op{Kind: OpTxn, Txn: &Txn{Else: []Op{read, op}}} }
	require.False(t, (&Txn{Then: []Op{read}, Else: []Op{nest(read)}}).Writes())
	for _, op := range []Op{put, remove, nest(put), nest(nest(remove))} {
		require.True(t, (&Txn{Then: []Op{read, op}}).Writes())
		require.True(t, (&Txn{Else: []Op{op}}).Writes())
	}
}

func TestTxn_HashDistinguishesTransactions(t *testing.T) {
	put := Op{Kind: OpPut, Key: "ab", Value: "c"}
	cond := Cond{Key: "a", Numbers: []uint64{1}}
	all := []*Txn{
		{},
		{Then: []Op{put}},
		{Else: []Op{put}},
		{Then: []Op{put, put}},
		{Then: []Op{put}, Else: []Op{put}},
		{Then: []Op{{Kind: OpPut, Key: "a", Value: "bc"}}},
		{Then: []Op{{Kind: OpPut, Key: "ab", Value: "c", Prev: true}}},
		{Then: []Op{{Kind: OpDelete, Key: "ab"}}},
		{Then: []Op{{Kind: OpDelete, Key: "ab", End: "c"}}},
		{Then: []Op{{Kind: OpRange, Key: "ab"}}},
		{Then: []Op{{Kind: OpRange, Key: "ab", Limit: 1}}},
		{Then: []Op{{Kind: OpTxn, Txn: &Txn{}}}},
		{Then: []Op{{Kind: OpTxn, Txn: &Txn{Then: []Op{put}}}}},
		{Then: []Op{{Kind: OpTxn, Txn: &Txn{}}, put}},
		{If: []Cond{cond}, Then: []Op{put}},
		{If: []Cond{cond, cond}, Then: []Op{put}},
		{If: []Cond{{Key: "a"}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Numbers: []uint64{2}}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Numbers: []uint64{1, 1}}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Numbers: []uint64{1}, Operator: NotEqual}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Numbers: []uint64{1}, Target: TargetCreate}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", End: "b", Numbers: []uint64{1}}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Target: TargetValue}}, Then: []Op{put}},
		{If: []Cond{{Key: "a", Target: TargetValue, Value: "b"}}, Then: []Op{put}},
	}
	seen := map[uint64]int{}
	for i, txn := range all {
		other, found := seen[txn.Hash()]
		require.False(t, found, "%d and %d", i, other)
		seen[txn.Hash()] = i
	}

	// The hash ignores fields that have no effect, because they are not encoded.
	require.Equal(t, (&Txn{Then: []Op{put}}).Hash(), (&Txn{Map: 1, ID: testID, Then: []Op{{Kind: OpPut, Key: "ab", Value: "c", Limit: 1}}}).Hash())
	require.Equal(t, all[7].Hash(), (&Txn{Then: []Op{{Kind: OpDelete, Key: "ab", Value: "c", Limit: 1}}}).Hash())
	require.Equal(t, all[14].Hash(), (&Txn{If: []Cond{{Key: "a", Numbers: []uint64{1}, Value: "b"}}, Then: []Op{put}}).Hash())
	require.Equal(t, all[22].Hash(), (&Txn{If: []Cond{{Key: "a", Target: TargetValue, Numbers: []uint64{1}}}, Then: []Op{put}}).Hash())
}

func TestOutcome_OpDefaultsToZero(t *testing.T) {
	require.Equal(t, OpResult{}, (&Outcome{}).Op(3))
	require.Equal(t, 2, (&Outcome{Ops: []OpResult{{}, {Count: 2}}}).Op(1).Count)
}

func TestTxn_CheckLeases(t *testing.T) {
	put := Op{Kind: OpPut, Key: "k"}
	grant := Op{Kind: OpGrant, TTL: time.Minute}
	for name, tc := range map[string]struct {
		ops     []Op
		wantErr string
	}{
		"put with lease":               {[]Op{{Kind: OpPut, Key: "k", Lease: 7}}, ""},
		"put with TTL":                 {[]Op{{Kind: OpPut, Key: "k", TTL: time.Minute}, {Kind: OpPut, Key: "l", TTL: time.Hour}}, ""},
		"revoke":                       {[]Op{{Kind: OpRevoke, Lease: 7}}, ""},
		"too short":                    {[]Op{{Kind: OpGrant, TTL: time.Millisecond}}, "invalid TTL 1ms"},
		"shortest":                     {[]Op{{Kind: OpGrant, TTL: MinTTL}}, ""},
		"nearly longest":               {[]Op{{Kind: OpPut, Key: "k", TTL: MaxTTL - time.Second}}, ""},
		"longest":                      {[]Op{{Kind: OpGrant, TTL: MaxTTL}}, ""},
		"too long":                     {[]Op{{Kind: OpGrant, TTL: MaxTTL + time.Second}}, "from 1 to 9000000000"},
		"too long for a key":           {[]Op{{Kind: OpPut, Key: "k", TTL: MaxTTL + time.Second}}, "from 1 to 9000000000"},
		"highest id":                   {[]Op{{Kind: OpGrant, TTL: MinTTL, Lease: MaxLeaseID}}, ""},
		"too high an id":               {[]Op{{Kind: OpGrant, TTL: MinTTL, Lease: MaxLeaseID + 1}}, "invalid lease ID"},
		"fractional TTL":               {[]Op{{Kind: OpPut, Key: "k", TTL: 1500 * time.Millisecond}}, "invalid TTL 1.5s"},
		"nested":                       {[]Op{{Kind: OpTxn, Txn: &Txn{Then: []Op{grant}}}}, "alone in its transaction"},
		"revoke without ID":            {[]Op{{Kind: OpRevoke}}, "missing or invalid lease ID"},
		"revoke with other operations": {[]Op{{Kind: OpRevoke, Lease: 7}, put}, "alone in its transaction"},
		"compaction without revision":  {[]Op{{Kind: OpCompact}}, "missing or invalid compaction revision"},
		"incremented delete":           {[]Op{{Kind: OpDelete, Key: "k", Value: "1", Increment: true}}, "must be a put"},
		"incremented and kept":         {[]Op{{Kind: OpPut, Key: "k", Value: "1", Increment: true, KeepLease: true}}, "must be a put"},
		"kept and set":                 {[]Op{{Kind: OpPut, Key: "k", Value: "v", KeepValue: true}}, "both keep and set"},
	} {
		err := (&Txn{Then: tc.ops}).Check()
		if tc.wantErr == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, tc.wantErr, name)
		}
	}
	for _, r := range []LeaseRequest{{Renew: true}, {Keys: true}, {ID: MaxLeaseID + 1}} {
		require.Error(t, r.Check())
	}
}
