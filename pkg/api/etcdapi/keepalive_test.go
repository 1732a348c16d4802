package etcdapi

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
)

// slowFirstRenewals delays the first renewal of each lease, and records the time of its latest renewal.
type slowFirstRenewals struct {
	kv.Service
	delay   func(kv.LeaseID) time.Duration
	renewed sync.Map // from kv.LeaseID to time.Time
}

func (s *slowFirstRenewals) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if _, known := s.renewed.Load(r.ID); !known {
		time.Sleep(s.delay(r.ID))
	}
	s.renewed.Store(r.ID, time.Now())
	return &kv.LeaseResult{Leases: []kv.Lease{{ID: r.ID, TTL: time.Minute}}}, nil
}

// keepAlive renews leases 1 to n on one stream, and checks the order and TTLs of the responses.
func (f *fixture) keepAlive(n int64, delay func(kv.LeaseID) time.Duration) (took time.Duration) {
	slow := &slowFirstRenewals{Service: f.data, delay: delay}
	f.api.opts.Service = slow
	alive, err := f.LeaseKeepAlive(f.t.Context())
	require.NoError(f.t, err)
	start := time.Now()
	for id := range n {
		require.NoError(f.t, alive.Send(&pb.LeaseKeepAliveRequest{ID: id + 1}))
		synctest.Wait() // The first request runs alone, and the others queue behind it.
	}
	for id := range n {
		res, err := alive.Recv()
		require.NoError(f.t, err)
		require.Equal(f.t, id+1, res.ID)
		at, _ := slow.renewed.Load(kv.LeaseID(res.ID))
		require.Positive(f.t, res.TTL)
		reliedOn := time.Since(at.(time.Time)) + time.Duration(res.TTL)*time.Second
		require.LessOrEqual(f.t, reliedOn, time.Minute+protocol.MaxLeaseAge)
	}
	return time.Since(start)
}

func TestKeepAlive_RenewsConcurrently(t *testing.T) {
	const commit = 10 * time.Millisecond
	for free, commits := range map[int64]time.Duration{0: 7, 1: 4, 4: 3, 5: 2} {
		withFixture(t, func(t *testing.T, f *fixture) {
			f.occupy(f.account(testCaller).ForBulk(), quota.Calls, free+1) // The stream is a call too.
			require.Equal(t, commits*commit, f.keepAlive(7, func(kv.LeaseID) time.Duration { return commit }))
		})
	}
}

// The client measures the TTL from the response, so a response that was delayed behind a slow renewal must report a
// shorter TTL, or be renewed again if none is left.
func TestKeepAlive_NeverSendsStaleResponse(t *testing.T) {
	for _, delay := range []time.Duration{protocol.MaxLeaseAge + time.Millisecond, 2 * time.Minute} {
		withFixture(t, func(t *testing.T, f *fixture) {
			delays := map[kv.LeaseID]time.Duration{1: time.Millisecond, 3: delay}
			f.keepAlive(4, func(id kv.LeaseID) time.Duration { return delays[id] })
		})
	}
}

// slowResponses delays the responses to transactions and lease requests: the first by first, and all others by later.
type slowResponses struct {
	kv.Service
	first, later time.Duration
	started      atomic.Bool
}

func (s *slowResponses) wait() {
	if s.started.Swap(true) {
		time.Sleep(s.later)
	} else {
		time.Sleep(s.first)
	}
}

func (s *slowResponses) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	s.wait()
	return s.Service.Txn(ctx, t)
}

func (s *slowResponses) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	s.wait()
	return &kv.LeaseResult{Leases: []kv.Lease{{ID: r.ID, TTL: 5 * time.Second}}}, nil
}

// Grants and renewals of a 5 s lease deduct the latency that the lock margin does not cover.
func TestLease_ReportsShorterTTLWhenSlow(t *testing.T) {
	for name, tc := range map[string]struct {
		first, later time.Duration
		ttl          int64 // 0 if the call fails
	}{
		"within the margin": {time.Second, time.Second, 5},
		"short backlog":     {1300 * time.Millisecond, 1300 * time.Millisecond, 4},
		"longest backlog":   {protocol.MaxCommitDelay, protocol.MaxCommitDelay, 3},
		"failover":          {4 * time.Second, 0, 5},
		"too slow":          {6 * time.Second, 6 * time.Second, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				var wantErr error
				if tc.ttl == 0 {
					wantErr = errLeaseTooSlow
				}

				f.api.opts.Service = &slowResponses{Service: f.data, first: tc.first, later: tc.later}
				granted, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 5})
				require.ErrorIs(t, err, wantErr)
				require.Equal(t, tc.ttl, granted.GetTTL())

				f.api.opts.Service = &slowResponses{Service: f.data, first: tc.first, later: tc.later}
				alive, err := f.LeaseKeepAlive(t.Context())
				require.NoError(t, err)
				require.NoError(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: 7}))
				renewed, err := alive.Recv()
				require.ErrorIs(t, err, wantErr)
				require.Equal(t, tc.ttl, renewed.GetTTL())
			})
		})
	}
}
