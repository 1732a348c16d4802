package etcdapi

import (
	"context"
	"errors"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// leaseService is etcd's service Lease.
type leaseService struct {
	*API
	pb.UnimplementedLeaseServer
}

// LeaseGrant implements [pb.LeaseServer].
func (a leaseService) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	least, most := int64(kv.MinTTL/time.Second), int64(kv.MaxTTL/time.Second)
	switch {
	case r.TTL > most:
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	case r.ID < 0:
		return nil, invalid("a lease cannot have the id %d: it is a positive number, or 0 to have one chosen", r.ID)
	}
	done, h, err := a.write(ctx, kv.Op{Kind: kv.OpGrant, Lease: kv.LeaseID(r.ID), TTL: time.Duration(max(least, r.TTL)) * time.Second})
	if err != nil {
		return nil, err
	}
	return &pb.LeaseGrantResponse{Header: h, ID: int64(done.Lease.ID), TTL: int64(done.Lease.TTL / time.Second)}, nil
}

// LeaseRevoke implements [pb.LeaseServer].
func (a leaseService) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	if r.ID <= 0 {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	_, h, err := a.write(ctx, kv.Op{Kind: kv.OpRevoke, Lease: kv.LeaseID(r.ID)})
	if err != nil {
		return nil, err
	}
	return &pb.LeaseRevokeResponse{Header: h}, nil
}

// lease asks for one lease, or renews it. The answer has none if it does not exist.
func (a leaseService) lease(ctx context.Context, id int64, r kv.LeaseRequest) (*kv.LeaseResult, error) {
	ctx, leave, err := a.enter(ctx, r.Renew)
	if err != nil {
		return nil, err
	}
	defer leave()
	if id > 0 {
		r.ID = kv.LeaseID(id)
		if res, err := a.opts.Service.Lease(ctx, &r); problem.CodeOf(err) != problem.LeaseNotFound {
			return res, errorOf(err)
		}
	}
	now, err := a.present(ctx)
	return &kv.LeaseResult{Header: kv.Header{Revision: now}}, err
}

// LeaseKeepAlive implements [pb.LeaseServer]. A lease that has ended has the TTL 0.
func (a leaseService) LeaseKeepAlive(stream grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]) error {
	ctx := stream.Context()
	defer context.AfterFunc(a.endingOf(ctx), func() { abort(ctx) })()
	for {
		r, err := stream.Recv()
		switch {
		case a.endingOf(ctx).Err() != nil:
			return rpctypes.ErrGRPCStopped
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
		answer := &pb.LeaseKeepAliveResponse{ID: r.ID}
		res, err := a.lease(ctx, r.ID, kv.LeaseRequest{Renew: true})
		if err != nil {
			return err
		}
		if len(res.Leases) > 0 {
			answer.TTL = int64(res.Leases[0].TTL / time.Second)
		}
		answer.Header = a.header(res.Revision)
		if err := stream.Send(answer); err != nil {
			return err
		}
	}
}

// LeaseTimeToLive implements [pb.LeaseServer]. A lease that does not exist has the TTL -1.
func (a leaseService) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (*pb.LeaseTimeToLiveResponse, error) {
	res, err := a.lease(ctx, r.ID, kv.LeaseRequest{Keys: r.Keys})
	if err != nil {
		return nil, err
	}
	answer := &pb.LeaseTimeToLiveResponse{Header: a.header(res.Revision), ID: r.ID, TTL: -1}
	if len(res.Leases) == 0 {
		return answer, nil
	}
	l := &res.Leases[0]
	answer.TTL, answer.GrantedTTL = int64(l.Left/time.Second), int64(l.TTL/time.Second)
	for _, key := range l.Keys {
		answer.Keys = append(answer.Keys, []byte(key))
	}
	return answer, nil
}

// LeaseLeases implements [pb.LeaseServer].
func (a leaseService) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	res, err := a.opts.Service.Lease(ctx, &kv.LeaseRequest{})
	if err != nil {
		return nil, errorOf(err)
	}
	answer := &pb.LeaseLeasesResponse{Header: a.header(res.Revision)}
	for i := range res.Leases {
		answer.Leases = append(answer.Leases, &pb.LeaseStatus{ID: int64(res.Leases[i].ID)})
	}
	return answer, nil
}
