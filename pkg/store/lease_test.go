package store

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// putFor returns a put of a key that ends after a minute.
func putFor(key string) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, TTL: time.Minute} }

// A map takes MaxLeases leases. At the limit, a key that ends can still be written again.
func TestLimitOfLeases(t *testing.T) {
	testsize.FullOnly(t)
	m := NewMap()
	grant := kv.Op{Kind: kv.OpGrant, TTL: time.Minute}
	many := make([]kv.Op, 0, MaxLeases+1)
	for i := range cap(many) {
		many = append(many, putFor(fmt.Sprint(i)))
	}
	require.NoError(t, execute(t, m, do(many[:MaxLeases/2]...)).Err)
	require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, do(many[MaxLeases/2:]...)).Err), "all of one transaction count")
	require.NoError(t, execute(t, m, do(many[MaxLeases/2:MaxLeases-2]...)).Err)
	require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, do(putFor("a"), putFor("b"), putFor("c"))).Err))
	require.NoError(t, execute(t, m, do(grant)).Err, "one below")
	require.NoError(t, execute(t, m, do(putFor("last"))).Err)
	require.Equal(t, MaxLeases, m.LeaseCount())

	err := execute(t, m, do(grant)).Err
	require.Equal(t, problem.OutOfMemory, problem.CodeOf(err))
	require.ErrorContains(t, err, "limit 200000")
	require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, do(putFor("new"))).Err))
	require.NoError(t, execute(t, m, do(putFor("last"))).Err, "the key had a time before")
	require.NoError(t, execute(t, m, do(putFor("last"), putFor("0"))).Err)
	require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, do(putFor("last"), putFor("new"))).Err))
	require.Equal(t, MaxLeases, m.LeaseCount())
	require.NoError(t, execute(t, m, do(put("last", ""))).Err, "without a time")
	require.NoError(t, execute(t, m, do(grant)).Err)
	require.Equal(t, MaxLeases, m.LeaseCount())
}

// A lease for one key that another key takes in the same transaction does not end, so it counts.
func TestNoTransactionExceedsTheLimitOfLeases(t *testing.T) {
	testsize.FullOnly(t)
	m := NewMap()
	many := make([]kv.Op, 0, MaxLeases/2)
	for part := range 2 {
		many = many[:0]
		for i := range cap(many) {
			many = append(many, putFor(fmt.Sprint(part, "-", i)))
		}
		write(t, m, many...)
	}
	require.Equal(t, MaxLeases, m.LeaseCount())
	a, _ := m.ReadView().Get("0-0")
	b, _ := m.ReadView().Get("0-1")
	for _, txn := range []*kv.Txn{
		do(putFor("0-0"), kv.Op{Kind: kv.OpPut, Key: "other", Lease: a.Lease}),
		do(kv.Op{Kind: kv.OpPut, Key: "other", Lease: a.Lease}, putFor("0-0")),
		do(putFor("0-0"), putFor("0-1"), kv.Op{Kind: kv.OpPut, Key: "0-2", Lease: b.Lease}, kv.Op{Kind: kv.OpPut, Key: "0-3", Lease: a.Lease}, putFor("new")),
		do(kv.Op{Kind: kv.OpTxn, Txn: do(kv.Op{Kind: kv.OpPut, Key: "other", Lease: a.Lease})}, putFor("0-0")),
	} {
		v := execute(t, m, txn)
		require.LessOrEqual(t, m.LeaseCount(), MaxLeases, "%v", v.Err)
	}
}

func TestLeasesEndWithTheirKeys(t *testing.T) {
	m := NewMap()
	leased := func(key string, id kv.LeaseID) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, Value: "v", Lease: id} }
	write(t, m, grant(7))
	v := execute(t, m, do(kv.Op{Kind: kv.OpPut, Key: "chosen", TTL: time.Minute}))
	chosen := v.Outcome.Op(0).Lease.ID
	require.NotZero(t, chosen)
	write(t, m, leased("a", 7), leased("b", 7), leased("c", chosen), put("free", ""))
	write(t, m, leased("b", chosen)) // it belongs to the other one now
	write(t, m, kv.Op{Kind: kv.OpPut, Key: "a", Value: "new", KeepLease: true})
	write(t, m, kv.Op{Kind: kv.OpPut, Key: "free", KeepValue: true, Lease: 7})

	for name, m := range map[string]*Map{"map": m.ReadView().Map(m.maxBytes), "snapshot": decoded(t, m)} {
		l, ok := m.Lease(7, true)
		require.True(t, ok)
		require.Equal(t, kv.Lease{ID: 7, TTL: time.Minute, Keys: []string{"a", "free"}}, l, name)
		e, _ := m.ReadView().Get("a")
		require.Equal(t, "new", e.Value)
		before := m.Revision()
		v := execute(t, m, do(kv.Op{Kind: kv.OpRevoke, Lease: 7}))
		require.Equal(t, 2, v.Outcome.Op(0).Count)
		require.Equal(t, before+1, m.Revision())
		_, exists := m.ReadView().Get("a")
		require.False(t, exists)
		_, exists = m.ReadView().Get("b")
		require.True(t, exists)
		_, ok = m.Lease(7, false)
		require.False(t, ok)
		write(t, m, grant(7)) // it begins without keys
		l, _ = m.Lease(7, true)
		require.Empty(t, l.Keys)
	}
	for code, op := range map[problem.Code]kv.Op{
		problem.LeaseExists:   grant(7),
		problem.LeaseNotFound: leased("x", 8),
		problem.KeyNotFound:   {Kind: kv.OpPut, Key: "absent", KeepValue: true},
	} {
		txn := named(kv.ID{Key: string(code)}, do(op))
		require.Equal(t, code, problem.CodeOf(execute(t, m, txn).Err))
		again := execute(t, m, txn)
		require.True(t, again.Duplicate)
		require.Equal(t, code, problem.CodeOf(again.Err))
	}
}
