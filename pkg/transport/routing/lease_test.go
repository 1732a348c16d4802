package routing

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// lateResponse is a latency after which a granted lease must be renewed.
const lateResponse = protocol.MaxWriteDelay + time.Millisecond

// grantLease returns a grant with a TTL of one minute, which the fixture counts as a write of "v".
func grantLease() *kv.Txn {
	return &kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Value: "v", TTL: time.Minute}}}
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
		_, err := f.Txn(t.Context(), grantLease())
		requireProblem(t, err, problem.OutcomeUnknown, "the write was applied")
		require.Equal(t, 1, f.store.count("v"))

		f.setPrimary("b")
		e, _ := errors.AsType[*problem.Error](err)
		retry := grantLease()
		retry.ID, err = kv.ParseKey(e.Key)
		require.NoError(t, err)
		res, err := f.Txn(t.Context(), retry)
		require.NoError(t, err)
		require.True(t, res.Duplicate, "the write is deduplicated")
		require.Contains(t, f.requests("b"), "lease 7", "the lease is renewed before a cached response is returned")
		require.Equal(t, 1, f.store.count("v"))
	})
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

// The lease is gone before the response to its grant can be returned.
func TestLease_ExpiresBeforeResponse(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setBehavior("a", sequence(respondsAfter(lateResponse), failsWith(problem.LeaseNotFound)))

		_, err := f.Txn(t.Context(), grantLease())
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(err))
		require.Equal(t, 1, f.store.count("v"))
	})
}

// A slow grant is renewed only if a backlog cannot explain its latency.
func TestLease_RenewsOnlyLateGrants(t *testing.T) {
	for _, latency := range []time.Duration{protocol.MaxWriteDelay, lateResponse} {
		withFixture(t, nil, func(t *testing.T, f *fixture) {
			f.setPrimary("a")
			f.setBehavior("a", sequence(respondsAfter(latency), responds))

			_, err := f.Txn(t.Context(), grantLease())
			require.NoError(t, err)
			require.Equal(t, latency == lateResponse, slices.Contains(f.requests("a"), "lease 7"), latency)
		})
	}
}

// A cached response is checked even if it has no results, or reports a lease for the key.
// Increments and touches hold no locks.
func TestOverdueKeys_IncludeOnlyLocksOfCachedResponse(t *testing.T) {
	txn := &kv.Txn{If: []kv.Cond{kv.Absent("lock")}, Then: []kv.Op{
		{Kind: kv.OpPut, Key: "lock", TTL: time.Minute},
		{Kind: kv.OpPut, Key: "counter", TTL: time.Minute, Increment: true},
		{Kind: kv.OpPut, Key: "touched", TTL: time.Minute, KeepValue: true},
	}}

	for _, outcome := range []kv.Outcome{
		{Succeeded: true, Truncated: true},
		{Succeeded: true, Ops: []kv.OpResult{{Lease: kv.Lease{ID: 7}}, {}, {}}},
	} {
		r := request{txn: txn, txnRes: &kv.TxnResult{Duplicate: true, Outcome: outcome}}
		require.Equal(t, []string{"lock"}, r.appendOverdueKeys(nil, txn, &outcome))
	}
}
