package etcdapi

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
)

func TestLease_Lifecycle(t *testing.T) {
	f := newFixture(t)
	l, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: -1, ID: 7})
	require.NoError(t, err)
	require.Equal(t, []int64{7, 1}, []int64{l.ID, l.TTL}, "the minimum TTL is one second")
	_, err = f.Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Lease: 7})
	require.NoError(t, err)

	alive, err := f.LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	for id, ttl := range map[int64]int64{7: 1, 8: 0, -1: 0} {
		require.NoError(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		res, err := alive.Recv()
		require.NoError(t, err)
		require.Equal(t, []int64{id, ttl}, []int64{res.ID, res.TTL})
	}
	left, err := f.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	require.NoError(t, err)
	require.Equal(t, []any{int64(1), int64(1), [][]byte{[]byte("a")}}, []any{left.TTL, left.GrantedTTL, left.Keys})
	left, err = f.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 8})
	require.NoError(t, err)
	require.Equal(t, []int64{-1, 2}, []int64{left.TTL, left.Header.Revision})
	all, err := f.LeaseLeases(t.Context(), &pb.LeaseLeasesRequest{})
	require.NoError(t, err)
	require.Len(t, all.Leases, 1)

	_, err = f.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 7})
	require.NoError(t, err)
	_, err = f.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 7})
	require.EqualError(t, err, rpctypes.ErrGRPCLeaseNotFound.Error())
}

// fullDisk rejects renewals of lease 8.
type fullDisk struct{ kv.Service }

func (d fullDisk) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if r.ID == 8 {
		return nil, problem.RetryLater(problem.DiskFull, "the disk is full")
	}
	return d.Service.Lease(ctx, r)
}

// A renewal that is rejected because of a full disk must not make the client lose its other leases.
func TestKeepAlive_RejectedRenewalDoesNotBlockOthers(t *testing.T) {
	f := newFixture(t)
	f.api.opts.Service = fullDisk{f.data}
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 5, ID: 7})
	require.NoError(t, err)
	for _, ids := range [][]int64{{8, 7}, {8, 7, 8, 7}} {
		alive, err := f.LeaseKeepAlive(t.Context())
		require.NoError(t, err)
		for _, id := range ids {
			_ = alive.Send(&pb.LeaseKeepAliveRequest{ID: id}) // The stream may already be closed.
		}
		require.NoError(t, alive.CloseSend())
		res, err := alive.Recv()
		require.NoError(t, err)
		require.Equal(t, []int64{7, 5}, []int64{res.ID, res.TTL})
		_, err = alive.Recv()
		require.EqualError(t, err, rpctypes.ErrGRPCNoSpace.Error())
	}
}

func TestLeaseGrant_TTLBounds(t *testing.T) {
	f := newFixture(t)
	for ttl, want := range map[int64]int64{-1: 1, 1: 1, 4_611_686_019: 4_611_686_019, 8_999_999_999: 8_999_999_999, 9_000_000_000: 9_000_000_000} {
		l, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: ttl})
		require.NoError(t, err)
		require.Equal(t, want, l.TTL)
		left, err := f.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: l.ID})
		require.NoError(t, err)
		require.Equal(t, []int64{want, want}, []int64{left.TTL, left.GrantedTTL})
		_, err = f.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: l.ID})
		require.NoError(t, err)
	}
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 9_000_000_001})
	require.EqualError(t, err, rpctypes.ErrGRPCLeaseTTLTooLarge.Error())
}

func TestMaintenance(t *testing.T) {
	f := newFixture(t)
	f.put("a=1")
	res, err := f.Status(t.Context(), &pb.StatusRequest{})
	require.NoError(t, err)
	require.Equal(t, []any{Version, int64(42), hashID("10.0.0.2:80"), int64(2)}, []any{res.Version, res.DbSize, res.Leader, res.Header.Revision})
	hash := func(at int64) uint32 {
		res, err := f.HashKV(t.Context(), &pb.HashKVRequest{Revision: at})
		require.NoError(t, err)
		return res.Hash
	}
	first := hash(0)
	f.put("a=1")
	require.NotEqual(t, first, hash(0))
	require.Equal(t, first, hash(2))
	_, err = f.Defragment(t.Context(), &pb.DefragmentRequest{})
	require.NoError(t, err)
	alarms, err := f.Alarm(t.Context(), &pb.AlarmRequest{})
	require.NoError(t, err)
	require.Empty(t, alarms.Alarms)
	members, err := f.MemberList(t.Context(), &pb.MemberListRequest{})
	require.NoError(t, err)
	require.Len(t, members.Members, 2)
	require.Equal(t, []string{"http://10.0.0.1:80"}, members.Members[0].ClientURLs)
	require.Equal(t, []string{"http://10.0.0.2:80"}, members.Members[1].ClientURLs)
	require.Equal(t, res.Leader, members.Members[1].ID)
	_, err = f.MoveLeader(t.Context(), &pb.MoveLeaderRequest{})
	require.ErrorContains(t, err, "code = Unimplemented desc = Understudy does not implement etcd method /etcdserverpb.Maintenance/MoveLeader")
	snapshot, err := f.Snapshot(t.Context(), &pb.SnapshotRequest{})
	require.NoError(t, err)
	_, err = snapshot.Recv()
	require.ErrorContains(t, err, "does not implement etcd method /etcdserverpb.Maintenance/Snapshot")
}

func TestAuth_EnforcesPermissions(t *testing.T) {
	password, hash := access.NewPassword("ann")
	users := new(access.Users)
	permissions := func(version protocol.Version, permission protocol.Permission) {
		users.Set(protocol.Users{Version: version, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(permission), Passwords: [][]byte{hash}}}})
	}
	permissions(1, protocol.PermRead)
	f := newFixtureFor(t, access.Peer{Encrypted: true}, users)
	auth, locks, elections := pb.NewAuthClient(f.conn), lockpb.NewLockClient(f.conn), electionpb.NewElectionClient(f.conn)
	members, err := f.MemberList(t.Context(), &pb.MemberListRequest{})
	require.NoError(t, err)
	require.Equal(t, []string{"https://10.0.0.1:80"}, members.Members[0].ClientURLs)
	_, err = f.Range(t.Context(), &pb.RangeRequest{Key: []byte("a")})
	require.EqualError(t, err, rpctypes.ErrGRPCUserEmpty.Error())
	_, err = f.Range(withToken(t.Context(), "x"), &pb.RangeRequest{Key: []byte("a")})
	require.EqualError(t, err, rpctypes.ErrGRPCInvalidAuthToken.Error())
	_, err = auth.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "ann", Password: "x"})
	require.EqualError(t, err, rpctypes.ErrGRPCAuthFailed.Error())
	res, err := auth.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "ann", Password: password})
	require.NoError(t, err)

	ctx := withToken(t.Context(), res.Token)
	_, err = f.Range(ctx, &pb.RangeRequest{Key: []byte("a")})
	require.NoError(t, err)
	for _, write := range []func() error{
		func() error { _, err := f.Put(ctx, &pb.PutRequest{Key: []byte("a")}); return err },
		func() error { _, err := f.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("a")}); return err },
		func() error {
			_, err := f.Txn(ctx, &pb.TxnRequest{Failure: []*pb.RequestOp{opPut("a", "")}})
			return err
		},
		func() error { _, err := f.Compact(ctx, &pb.CompactionRequest{Revision: 1}); return err },
		func() error { _, err := f.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 5}); return err },
		func() error { _, err := f.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: 5}); return err },
		func() error { _, err := locks.Lock(ctx, &lockpb.LockRequest{Name: []byte("a")}); return err },
		func() error { _, err := locks.Unlock(ctx, &lockpb.UnlockRequest{Key: []byte("a")}); return err },
		func() error { _, err := elections.Campaign(ctx, &electionpb.CampaignRequest{Lease: 5}); return err },
		func() error {
			_, err := elections.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: &electionpb.LeaderKey{Key: []byte("a"), Lease: 5}})
			return err
		},
		func() error {
			_, err := elections.Resign(ctx, &electionpb.ResignRequest{Leader: &electionpb.LeaderKey{Key: []byte("a")}})
			return err
		},
	} {
		require.EqualError(t, write(), rpctypes.ErrGRPCPermissionDenied.Error())
	}
	_, err = elections.Leader(ctx, &electionpb.LeaderRequest{})
	require.EqualError(t, err, errNoElectionLeader.Error())
	w, err := f.Watch(ctx)
	require.NoError(t, err)
	watchClient{t, w}.create(watchKey("a"))
	watchClient{t, w}.next()
	users.Set(protocol.Users{Version: 2})
	_, err = w.Recv()
	require.EqualError(t, err, rpctypes.ErrGRPCWatchCanceled.Error(), "revoking the permission cancels the watch")
}

// A process that has just started may not have loaded the users. A "no leader" error would terminate watches
// permanently.
func TestAuth_UnavailableUntilUsersLoad(t *testing.T) {
	f := newFixtureFor(t, access.Peer{Encrypted: true}, new(access.Users))
	w, err := f.Watch(withToken(t.Context(), "ann.x"))
	require.NoError(t, err)
	_, err = w.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err))
	require.ErrorContains(t, err, "no users are loaded yet")
}

func TestAuth_DisabledWithoutEncryption(t *testing.T) {
	f := newFixture(t)
	_, err := pb.NewAuthClient(f.conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "ann", Password: "x"})
	require.EqualError(t, err, rpctypes.ErrGRPCAuthNotEnabled.Error(), "clients then proceed without a token")
}

// A user who exhausts their quota does not affect other users.
func TestQuota_IsolatesUsers(t *testing.T) {
	users, tokens := new(access.Users), map[string]string{}
	list := protocol.Users{Version: 1}
	for _, name := range []string{"ann", "ben"} {
		password, hash := access.NewPassword(name)
		tokens[name] = password
		list.List = append(list.List, protocol.User{Name: name, Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{hash}})
	}
	users.Set(list)
	f := newFixtureFor(t, access.Peer{Encrypted: true}, users)
	read := func(name string) error {
		_, err := f.Range(withToken(t.Context(), tokens[name]), &pb.RangeRequest{Key: []byte("a")})
		return err
	}
	ann := f.account(quota.Caller{Kind: quota.User, Name: "ann"})
	release := f.occupy(ann, quota.Calls, 1)
	require.NoError(t, read("ann"))
	f.awaitUsed(quota.Calls, int(f.api.opts.Ledger.Share(quota.Calls))-1)
	release()
	release = f.occupy(ann, quota.Calls, 0)
	require.EqualError(t, read("ann"), rpctypes.ErrGRPCRequestTooManyRequests.Error())
	require.NoError(t, read("ben"))
	release()

	watch := func(name string) string {
		w, err := f.Watch(withToken(t.Context(), tokens[name]))
		require.NoError(t, err)
		require.NoError(t, w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}}))
		res, err := w.Recv()
		require.NoError(t, err)
		return res.CancelReason
	}
	f.occupy(ann, quota.Watches, 1)
	require.Empty(t, watch("ann"))
	require.Equal(t, "etcdserver: too many requests", watch("ann"))
	require.Empty(t, watch("ben"))
}
