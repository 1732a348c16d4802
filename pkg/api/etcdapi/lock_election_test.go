package etcdapi

import (
	"context"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// lockFixture extends fixture with lock and election clients. Leases 1 to 9 exist.
type lockFixture struct {
	*fixture
	lockpb.LockClient
	electionpb.ElectionClient
}

// withLockFixture runs f with a lock fixture in virtual time.
func withLockFixture(t *testing.T, test func(t *testing.T, f *lockFixture)) {
	withFixture(t, func(t *testing.T, f *fixture) { test(t, newLockFixture(f)) })
}

func newLockFixture(f *fixture) *lockFixture {
	for id := range int64(9) {
		_, err := f.LeaseGrant(f.t.Context(), &pb.LeaseGrantRequest{ID: id + 1, TTL: 60})
		require.NoError(f.t, err)
	}
	return &lockFixture{f, lockpb.NewLockClient(f.conn), electionpb.NewElectionClient(f.conn)}
}

// lock starts acquiring the lock "l". The returned channel receives the key or the error message.
func (f *lockFixture) lock(ctx context.Context, lease int64) <-chan string {
	done := make(chan string, 1)
	go func() {
		res, err := f.Lock(ctx, &lockpb.LockRequest{Name: []byte("l"), Lease: lease})
		if err != nil {
			done <- status.Convert(err).Message()
			return
		}
		done <- string(res.Key)
	}()
	synctest.Wait()
	return done
}

// requireBlocked asserts that all calls are still blocked.
func (f *lockFixture) requireBlocked(calls ...<-chan string) {
	f.t.Helper()
	synctest.Wait()
	for _, c := range calls {
		select {
		case got := <-c:
			require.Fail(f.t, "call returned instead of blocking", got)
		default:
		}
	}
}

func (f *lockFixture) unlock(key string) {
	f.t.Helper()
	_, err := f.Unlock(f.t.Context(), &lockpb.UnlockRequest{Key: []byte(key)})
	require.NoError(f.t, err)
}

func TestLock_PassesToNextWaiter(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		ctx := t.Context()
		require.Equal(t, "l/9", <-f.lock(ctx, 9))
		require.Equal(t, "l/9", <-f.lock(ctx, 9), "the lease already holds the lock")
		second, third := f.lock(ctx, 5), f.lock(ctx, 7)
		f.put("l=0 l0=1") // keys adjacent to the lock's prefix
		time.Sleep(time.Hour)
		f.requireBlocked(second, third)
		f.unlock("l/9")
		require.Equal(t, "l/5", <-second)
		f.requireBlocked(third)
		_, err := f.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 5})
		require.NoError(t, err)
		require.Equal(t, "l/7", <-third)
		res, err := f.Lock(ctx, &lockpb.LockRequest{Name: []byte("other")})
		require.NoError(t, err)
		left, err := f.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: leaseIn(t, res.Key, "other/"), Keys: true})
		require.NoError(t, err)
		require.Equal(t, []any{int64(60), [][]byte{res.Key}}, []any{left.GrantedTTL, left.Keys})
	})
}

func leaseIn(t *testing.T, key []byte, prefix string) int64 {
	t.Helper()
	id, err := strconv.ParseInt(string(key[len(prefix):]), 16, 64)
	require.NoError(t, err)
	return id
}

func TestLock_CanceledWaiterLeavesQueue(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		require.Equal(t, "l/9", <-f.lock(t.Context(), 9))
		ctx, cancel := context.WithCancel(t.Context())
		second, third := f.lock(ctx, 2), f.lock(t.Context(), 3)
		retryCtx, cancelRetry := context.WithCancel(t.Context())
		defer cancelRetry()
		fourth := f.lock(ctx, 4)
		sameAsFourth := f.lock(retryCtx, 4)
		cancel()
		require.Equal(t, "context canceled", <-second)
		require.Equal(t, "context canceled", <-fourth)
		synctest.Wait()
		require.Equal(t, 3, f.count("l/"), "the key of lease 4 belongs to the newer call")
		f.unlock("l/9")
		require.Equal(t, "l/3", <-third)
		f.unlock("l/3")
		require.Equal(t, "l/4", <-sameAsFourth)
	})
}

// count returns the number of keys with the given prefix.
func (f *fixture) count(prefix string) int {
	f.t.Helper()
	res, err := f.data.Range(f.t.Context(), &kv.RangeRequest{Key: prefix, End: kv.PrefixEnd(prefix)})
	require.NoError(f.t, err)
	return res.Count
}

func TestLock_WaiterLeaseRevoked(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		require.Equal(t, "l/9", <-f.lock(t.Context(), 9))
		second := f.lock(t.Context(), 2)
		_, err := f.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 2})
		require.NoError(t, err)
		f.unlock("l/9")
		require.Equal(t, "mutex: session is expired", <-second)
		require.Equal(t, "etcdserver: requested lease not found", <-f.lock(t.Context(), 2))
		require.Equal(t, "etcdserver: requested lease not found", <-f.lock(t.Context(), -2))
		require.Zero(t, f.count("l/"))
	})
}

func TestLock_WaiterSurvivesOutage(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		require.Equal(t, "l/9", <-f.lock(t.Context(), 9))
		second := f.lock(t.Context(), 2)
		f.data.FailWatches(problem.Errorf(problem.NoPrimary, "there is no primary now"))
		time.Sleep(time.Minute)
		f.requireBlocked(second)
		f.data.FailWatches(nil)
		f.unlock("l/9")
		require.Equal(t, "l/2", <-second)
	})
}

func TestLock_LimitsWaiters(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		require.Equal(t, "l/9", <-f.lock(t.Context(), 9))
		release := f.occupy(f.account(testCaller), quota.Watches, 1)
		last := f.lock(t.Context(), 2)
		f.requireBlocked(last)
		require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), <-f.lock(t.Context(), 3))
		require.Equal(t, 2, f.count("l/"))
		release()
		f.api.stop()
		require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCStopped), <-last)
		require.Equal(t, 1, f.count("l/"))
	})
}

// The connection has seven streams. If waiters took them all, the holder could never send its unlock.
func TestLock_WaitersLeaveStreamsForUnlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLockFixture(newSmallFixture(t))
		require.Equal(t, "l/9", <-f.lock(t.Context(), 9))
		var waiters []<-chan string
		for lease := range int64(6) {
			waiters = append(waiters, f.lock(t.Context(), lease+1))
		}
		f.requireBlocked(waiters...)
		rejected := f.lock(t.Context(), 7)
		require.Len(t, rejected, 1)
		require.Equal(t, status.Convert(errBusy).Message(), <-rejected)
		f.unlock("l/9")
		require.Equal(t, "l/1", <-waiters[0])
		f.requireBlocked(f.lock(t.Context(), 7))
	})
}

// slowService is a service that adds random latency before and after each transaction.
type slowService struct{ kv.Service }

func (s slowService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	time.Sleep(rand.N(10 * time.Millisecond))
	res, err := s.Service.Txn(ctx, t)
	time.Sleep(rand.N(10 * time.Millisecond))
	return res, err
}

// Clients time out and immediately retry with the same lease. No client may lose a lock that it has acquired.
func TestLock_RetriesDoNotReleaseLock(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		f.api.opts.Service = slowService{f.data}
		var clients sync.WaitGroup
		var holders, acquisitions atomic.Int64
		for lease := range int64(5) {
			clients.Go(func() {
				for range 50 {
					ctx, cancel := context.WithTimeout(t.Context(), rand.N(100*time.Millisecond))
					res, err := f.Lock(ctx, &lockpb.LockRequest{Name: []byte("l"), Lease: lease + 1})
					cancel()
					if err != nil {
						continue
					}
					if holders.Add(1) > 1 {
						t.Error("lock has two holders")
					}
					acquisitions.Add(1)
					time.Sleep(rand.N(30 * time.Millisecond))
					if f.count(string(res.Key)) == 0 {
						t.Error("the lock is lost")
					}
					holders.Add(-1)
					f.unlock(string(res.Key))
				}
			})
		}
		clients.Wait()
		require.Greater(t, acquisitions.Load(), int64(10))
	})
}

func TestElection(t *testing.T) {
	withLockFixture(t, func(t *testing.T, f *lockFixture) {
		ctx, name := t.Context(), []byte("e")
		_, err := f.Leader(ctx, &electionpb.LeaderRequest{Name: name})
		require.EqualError(t, err, errNoElectionLeader.Error())
		observer, err := f.Observe(ctx, &electionpb.LeaderRequest{Name: name})
		require.NoError(t, err)
		next := func() string {
			res, err := observer.Recv()
			require.NoError(t, err)
			require.GreaterOrEqual(t, res.Header.Revision, res.Kv.ModRevision)
			return string(res.Kv.Key) + "=" + string(res.Kv.Value)
		}
		synctest.Wait()
		first, err := f.Campaign(ctx, &electionpb.CampaignRequest{Name: name, Lease: 1, Value: []byte("a")})
		require.NoError(t, err)
		require.Equal(t, "e/1=a", next())
		second := make(chan *electionpb.LeaderKey)
		go func() {
			res, err := f.Campaign(ctx, &electionpb.CampaignRequest{Name: name, Lease: 2, Value: []byte("b")})
			if err == nil {
				second <- res.Leader
			}
			close(second)
		}()
		synctest.Wait()
		for _, value := range []string{"a2", "a3"} {
			_, err = f.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: first.Leader, Value: []byte(value)})
			require.NoError(t, err)
		}
		leader, err := f.Leader(ctx, &electionpb.LeaderRequest{Name: name})
		require.NoError(t, err)
		require.Equal(t, "a3", string(leader.Kv.Value))
		_, err = f.Resign(ctx, &electionpb.ResignRequest{Leader: first.Leader})
		require.NoError(t, err)
		two := <-second
		require.Equal(t, []any{"e", "e/2", int64(2)}, []any{string(two.Name), string(two.Key), two.Lease})
		require.Equal(t, []string{"e/1=a2", "e/1=a3", "e/2=b"}, []string{next(), next(), next()})

		_, err = f.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: first.Leader, Value: []byte("late")})
		require.EqualError(t, err, errNotLeader.Error())
		_, err = f.Resign(ctx, &electionpb.ResignRequest{Leader: first.Leader})
		require.NoError(t, err)
		_, err = f.Proclaim(ctx, &electionpb.ProclaimRequest{})
		require.EqualError(t, err, errNoLeaderField.Error())
		_, err = f.Resign(ctx, &electionpb.ResignRequest{})
		require.EqualError(t, err, errNoLeaderField.Error())
		f.api.stop()
		_, err = observer.Recv()
		require.Equal(t, codes.Unavailable, status.Code(err))
	})
}
