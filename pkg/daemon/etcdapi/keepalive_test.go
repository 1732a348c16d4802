package etcdapi

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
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

// keepAlive renews leases 1 to n on one stream, and checks the order and age of the responses.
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
		require.LessOrEqual(f.t, time.Since(at.(time.Time)), maxRenewalAge)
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

// The client measures the TTL from the response, so a response that was delayed behind a slow renewal must not be
// delivered.
func TestKeepAlive_NeverSendsStaleResponse(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		delays := map[kv.LeaseID]time.Duration{1: time.Millisecond, 3: maxRenewalAge + time.Millisecond}
		f.keepAlive(4, func(id kv.LeaseID) time.Duration { return delays[id] })
	})
}
