package reroute

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// lateResponse is a latency after which the leases of any write must be renewed.
const lateResponse = protocol.MaxWriteDelay + time.Millisecond

// putWithTTL returns a put of a key with a TTL of one minute.
func putWithTTL(value string, conditions ...kv.Cond) *kv.Txn {
	return &kv.Txn{If: conditions, Then: []kv.Op{{Kind: kv.OpPut, Key: "k", Value: value, TTL: time.Minute}}}
}

// respondsThenDies executes a request after a delay and then makes the node unreachable.
func (f *fixture) respondsThenDies(name string) behavior {
	return func(ctx context.Context, apply func() error) error {
		err := respondsAfter(lateResponse)(ctx, apply)
		f.setBehavior(name, refusesConn)
		f.setProbeResult(name, probeRefused)
		return err
	}
}

// The primary dies after applying a write with a lease, but before renewing the lease. The error reports that the write
// was applied and includes the key for a retry.
func TestLease_FailedRenewalReportsWriteAsApplied(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setBehavior("a", f.respondsThenDies("a"))
		_, err := f.Txn(t.Context(), putWithTTL("v"))
		requireProblem(t, err, problem.OutcomeUnknown, "the write was applied")
		require.Equal(t, 1, f.store.count("v"))

		f.setPrimary("b")
		e, _ := errors.AsType[*problem.Error](err)
		retry := putWithTTL("v")
		retry.ID, err = kv.ParseKey(e.Key)
		require.NoError(t, err)
		res, err := f.Txn(t.Context(), retry)
		require.NoError(t, err)
		require.True(t, res.Duplicate, "the write is deduplicated")
		require.Contains(t, f.requests("b"), "lease 7", "the lease is renewed before a cached response is returned")
		require.Equal(t, 1, f.store.count("v"))
	})
}

// The lease is gone before the response to its write can be returned.
func TestLease_ExpiresBeforeResponse(t *testing.T) {
	for name, tc := range map[string]struct {
		txn  *kv.Txn
		code problem.Code
	}{
		"a key":   {putWithTTL("v"), ""},
		"a lock":  {putWithTTL("v", kv.Absent("k")), ""}, // deleted by another write, since its TTL has not elapsed
		"a lease": {&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Value: "v", TTL: time.Minute}}}, problem.LeaseNotFound},
	} {
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			f.setPrimary("a")
			f.setBehavior("a", sequence(respondsAfter(lateResponse), failsWith(problem.LeaseNotFound)))
			_, err := f.Txn(t.Context(), tc.txn)
			require.Equal(t, tc.code, problem.CodeOf(err), name)
			require.Equal(t, 1, f.store.count("v"))
		})
	}
}

// A transaction may grant thousands of leases, which must all be renewed in time.
func TestLease_RenewsManyAfterLostResponse(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		txn := &kv.Txn{}
		for i := range 5000 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), Value: "v", TTL: time.Minute})
		}
		f.leaseAge = protocol.MaxLeaseAge
		f.setPrimary("a")
		f.setBehavior("a", sequence(losesResponse, respondsAfter(2*time.Millisecond)))
		res, err := f.Txn(t.Context(), txn)
		require.NoError(t, err)
		require.True(t, res.Duplicate)
		require.Len(t, f.requests("a"), 2+maxParallelRenewals+len(txn.Then), "each worker first queries one remaining TTL")
	})
}

// A key whose TTL has just started is not renewed, because it would then restart in every epoch.
func TestLease_SkipsRenewalIfFresh(t *testing.T) {
	const half = protocol.MaxLeaseAge / 2
	for _, tc := range []struct {
		age, delay time.Duration // age of the lease; latency of the lease query
		renewed    bool
	}{{0, 0, false}, {half, half, false}, {half + 1, 0, true}, {0, half + 1, true}} {
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			f.leaseAge = tc.age
			f.setPrimary("a")
			f.setBehavior("a", sequence(losesResponse, responds, respondsAfter(tc.delay), responds))
			_, err := f.Txn(t.Context(), putWithTTL("v", kv.Absent("k")))
			require.NoError(t, err)
			require.Equal(t, tc.renewed, slices.Contains(f.requests("a"), "lease 7"), "%+v", tc)
		})
	}
}

// A slow lease response is returned, but does not overstate the remaining TTL by more than the margin covers.
func TestLease_DeductsLatencyFromRemainingTTL(t *testing.T) {
	for latency, deducted := range map[time.Duration]time.Duration{
		0:                                  0,
		protocol.MaxLeaseAge:               0,
		protocol.MaxLeaseAge + time.Second: time.Second,
		protocol.MaxWriteDelay:             protocol.MaxWriteDelay - protocol.MaxLeaseAge,
	} {
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			f.setPrimary("a")
			f.setBehavior("a", respondsAfter(latency))

			res, err := f.Lease(t.Context(), &kv.LeaseRequest{ID: 7, Renew: true})
			require.NoError(t, err)
			require.Equal(t, time.Minute-deducted, res.Leases[0].Remaining)
			require.Len(t, f.requests("a"), 1)
		})
	}
}

// A slow write is followed by lease requests only if a backlog cannot explain its latency, or if it may have acquired a
// lock whose margin does not cover the latency.
func TestLease_RenewsOnlyLateGrants(t *testing.T) {
	for name, tc := range map[string]struct {
		txn    *kv.Txn
		maxAge time.Duration
	}{
		"key":   {putWithTTL("v"), protocol.MaxWriteDelay},
		"lock":  {putWithTTL("v", kv.Absent("k")), protocol.LockMargin},
		"lease": {&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Value: "v", TTL: time.Minute}}}, protocol.MaxWriteDelay},
	} {
		for _, latency := range []time.Duration{tc.maxAge, tc.maxAge + time.Millisecond} {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.leaseAge = latency
				f.setPrimary("a")
				f.setBehavior("a", sequence(respondsAfter(latency), responds))

				_, err := f.Txn(t.Context(), tc.txn)
				require.NoError(t, err)
				require.Equal(t, latency > tc.maxAge, slices.Contains(f.requests("a"), "lease 7"), "%s after %s", name, latency)
			})
		}
	}
}

// Leases granted by nested transactions must be renewed too.
func TestAppendGrants_FindsNestedLeases(t *testing.T) {
	lease := func(id kv.LeaseID) kv.OpResult { return kv.OpResult{Lease: kv.Lease{ID: id}} }
	inner := &kv.Outcome{Ops: []kv.OpResult{{}, lease(3)}}
	put := func(key string) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, TTL: time.Minute} }
	nested := &kv.Txn{Then: []kv.Op{put("not taken")}, Else: []kv.Op{{Kind: kv.OpDelete}, put("c")}}
	txn := &kv.Txn{Then: []kv.Op{put("a"), {Kind: kv.OpTxn, Txn: nested}, put("b")}}
	require.Equal(t, []grant{{1, time.Minute, "a"}, {3, time.Minute, "c"}, {2, time.Minute, "b"}},
		appendGrants(nil, txn, &kv.Outcome{Succeeded: true, Ops: []kv.OpResult{lease(1), {Txn: inner}, lease(2)}}))
}

// Increments and touches hold no locks, so a cached response without results is valid however old it is.
func TestLease_OnlyLocksExpireInTruncatedResponse(t *testing.T) {
	for op, want := range map[kv.Op]problem.Code{
		{Kind: kv.OpPut, TTL: time.Minute}:                  problem.LeaseNotFound,
		{Kind: kv.OpPut, TTL: time.Minute, Increment: true}: "",
		{Kind: kv.OpPut, TTL: time.Minute, KeepValue: true}: "",
	} {
		r := request{
			txn:    &kv.Txn{If: []kv.Cond{kv.Absent("k")}, Then: []kv.Op{op}},
			txnRes: &kv.TxnResult{Duplicate: true, Outcome: kv.Outcome{Succeeded: true, Truncated: true}},
		}
		require.Equal(t, want, problem.CodeOf(r.renewStaleGrants(t.Context())))
	}
}
