package etcdapi

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// These have etcd's texts.
var (
	errExpired   = status.Error(codes.Unknown, "mutex: session is expired")
	errNotLeader = status.Error(codes.Unknown, "election: not leader")
	errNoneLeads = status.Error(codes.Unknown, "election: no leader")
	errNoClaim   = status.Error(codes.Unknown, `"leader" field must be provided`)
)

// queueService is etcd's services Lock and Election. It builds them from keys and leases.
type queueService struct {
	*API
	lockpb.UnimplementedLockServer
	electionpb.UnimplementedElectionServer

	keys   kvService
	leases leaseService
}

// Lock implements [lockpb.LockServer].
func (a queueService) Lock(ctx context.Context, r *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	c, h, err := a.acquire(ctx, r.Name, r.Lease, nil)
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: h, Key: []byte(c.key)}, nil
}

// Unlock implements [lockpb.LockServer].
func (a queueService) Unlock(ctx context.Context, r *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	res, err := a.keys.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: res.Header}, nil
}

// Campaign implements [electionpb.ElectionServer].
func (a queueService) Campaign(ctx context.Context, r *electionpb.CampaignRequest) (*electionpb.CampaignResponse, error) {
	value := r.Value
	r.Value = nil // it may be large, and the call may wait for long
	c, h, err := a.acquire(ctx, r.Name, r.Lease, value)
	if err != nil {
		return nil, err
	}
	return &electionpb.CampaignResponse{Header: h, Leader: &electionpb.LeaderKey{Name: r.Name, Key: []byte(c.key), Rev: int64(c.created), Lease: c.lease}}, nil
}

// Proclaim implements [electionpb.ElectionServer].
func (a queueService) Proclaim(ctx context.Context, r *electionpb.ProclaimRequest) (*electionpb.ProclaimResponse, error) {
	if r.Leader == nil {
		return nil, errNoClaim
	}
	lease, err := a.leaseOr(ctx, r.Leader.Lease)
	if err != nil {
		return nil, err
	}
	put := &pb.PutRequest{Key: r.Leader.Key, Value: r.Value, Lease: lease}
	res, err := a.keys.Txn(ctx, ofLeader(r.Leader, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}))
	if err != nil {
		return nil, err
	}
	if !res.Succeeded {
		return nil, errNotLeader
	}
	return &electionpb.ProclaimResponse{Header: res.Header}, nil
}

// Resign implements [electionpb.ElectionServer]. It is no error if the caller does not lead.
func (a queueService) Resign(ctx context.Context, r *electionpb.ResignRequest) (*electionpb.ResignResponse, error) {
	if r.Leader == nil {
		return nil, errNoClaim
	}
	deletion := &pb.DeleteRangeRequest{Key: r.Leader.Key}
	res, err := a.keys.Txn(ctx, ofLeader(r.Leader, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}))
	if err != nil {
		return nil, err
	}
	return &electionpb.ResignResponse{Header: res.Header}, nil
}

// ofLeader returns an operation on the key of a leader, if it is still that key.
func ofLeader(l *electionpb.LeaderKey, op *pb.RequestOp) *pb.TxnRequest {
	same := &pb.Compare{Key: l.Key, Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: l.Rev}}
	return &pb.TxnRequest{Compare: []*pb.Compare{same}, Success: []*pb.RequestOp{op}}
}

// Leader implements [electionpb.ElectionServer].
func (a queueService) Leader(ctx context.Context, r *electionpb.LeaderRequest) (*electionpb.LeaderResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	first, at, err := a.first(ctx, queueOf(r.Name), 0)
	switch {
	case err != nil:
		return nil, errorOf(err)
	case first == nil:
		return nil, errNoneLeads
	}
	return &electionpb.LeaderResponse{Header: a.header(at), Kv: keyValue(first)}, nil
}

// first returns the oldest entry of a queue, or nil, and the revision of the state.
func (a queueService) first(ctx context.Context, queue string, at kv.Revision) (first *kv.Entry, _ kv.Revision, err error) {
	at, err = a.each(ctx, queue, at, func(e *kv.Entry) {
		if first == nil || e.Create < first.Create {
			first = e
		}
	})
	return first, at, err
}

// Observe implements [electionpb.ElectionServer]. It sends each value of each leader, beginning
// with the present one.
func (a queueService) Observe(r *electionpb.LeaderRequest, out grpc.ServerStreamingServer[electionpb.LeaderResponse]) error {
	ctx, leave, err := a.enterWaiting(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	send := func(e *kv.Entry, at kv.Revision) error {
		defer time.AfterFunc(sendTimeout, func() { abort(ctx) }).Stop()
		return out.Send(&electionpb.LeaderResponse{Header: a.header(at), Kv: keyValue(e)})
	}
	queue, at := queueOf(r.Name), kv.Revision(0)
	for {
		at, err = a.observe(ctx, queue, at, send)
		switch {
		case problem.CodeOf(err) == problem.Compacted:
			at = 0
		case a.endingOf(ctx).Err() != nil:
			return rpctypes.ErrGRPCStopped
		case err != nil:
			return errorOf(err)
		}
	}
}

// observe sends what the leader of a revision proclaims, until there is another. It returns the
// revision at which that is so.
func (a queueService) observe(ctx context.Context, queue string, at kv.Revision, send func(*kv.Entry, kv.Revision) error) (next kv.Revision, err error) {
	var first *kv.Entry
	var now kv.Revision
	err = persist(ctx, func() (err error) {
		first, now, err = a.first(ctx, queue, at)
		return err
	})
	if err != nil {
		return 0, err
	}
	if first == nil {
		err = a.changes(ctx, queue, kv.PrefixEnd(queue), now, func(e *kv.Event) (bool, error) {
			next = e.Revision
			return true, nil
		})
		return next, err
	}
	if err := send(first, now); err != nil {
		return 0, err
	}
	err = a.changes(ctx, first.Key, "", now, func(e *kv.Event) (bool, error) {
		next = e.Revision
		if e.Entries[0].Deleted() {
			return true, nil
		}
		return false, send(e.Entries[0], e.Revision)
	})
	return next, err
}
