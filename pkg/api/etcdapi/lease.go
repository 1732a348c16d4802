package etcdapi

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// elementSize is the approximate per-key overhead in a list, in bytes. A lease takes three times as much.
const elementSize = 16

// leaseService implements etcd's Lease service.
type leaseService struct {
	*API
	pb.UnimplementedLeaseServer
}

// LeaseGrant implements [pb.LeaseServer]. The TTL is raised to at least [kv.MinTTL].
func (s leaseService) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	minTTL, maxTTL := int64(kv.MinTTL/time.Second), int64(kv.MaxTTL/time.Second)
	switch {
	case r.TTL > maxTTL:
		return nil, rpctypes.ErrGRPCLeaseTTLTooLarge
	case r.ID < 0:
		return nil, invalidArgument("invalid lease ID %d: must be positive, or 0 to assign one", r.ID)
	}
	ttl := time.Duration(max(minTTL, r.TTL)) * time.Second

	sentAt := time.Now()
	result, h, err := s.executeOp(ctx, kv.Op{Kind: kv.OpGrant, Lease: kv.LeaseID(r.ID), TTL: ttl})
	if err != nil {
		return nil, err
	}
	response := &pb.LeaseGrantResponse{Header: h, ID: int64(result.Lease.ID)}
	response.TTL = reportedSeconds(result.Lease.TTL, sentAt)
	if !isMostlyElapsed(result.Lease.TTL, sentAt) {
		return response, nil
	}

	// The client would have too little time for its first keepalive.
	renewed := renewal{id: response.ID}
	s.renew(ctx, &renewed)
	response.TTL = renewed.ttl()
	switch {
	case renewed.err != nil:
		return nil, renewed.err
	case !renewed.hasLease():
		return nil, rpctypes.ErrGRPCLeaseNotFound
	case response.TTL == 0:
		return nil, errLeaseTooSlow
	}
	return response, nil
}

// reportedSeconds returns the TTL to report for a lease that was granted or renewed by a request sent at sentAt. etcd
// clients measure the TTL from the response, so a slow response reports less than was granted.
func reportedSeconds(ttl time.Duration, sentAt time.Time) int64 {
	return int64(protocol.ReportedTTL(ttl, time.Since(sentAt)) / time.Second)
}

// isMostlyElapsed reports whether reportedSeconds is less than half of ttl.
func isMostlyElapsed(ttl time.Duration, sentAt time.Time) bool {
	return time.Duration(reportedSeconds(ttl, sentAt))*time.Second < ttl/2
}

// LeaseRevoke implements [pb.LeaseServer].
func (s leaseService) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	if r.ID <= 0 {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	_, h, err := s.executeOp(ctx, kv.Op{Kind: kv.OpRevoke, Lease: kv.LeaseID(r.ID)})
	if err != nil {
		return nil, err
	}
	return &pb.LeaseRevokeResponse{Header: h}, nil
}

// lookUpOrRenew authorizes the call and executes r for lease id. A missing lease is not an error, because etcd reports
// it through the TTL; the result then holds only the revision.
func (s leaseService) lookUpOrRenew(ctx context.Context, id int64, r kv.LeaseRequest) (*kv.LeaseResult, error) {
	ctx, leave, err := s.enter(ctx, r.Renew)
	if err != nil {
		return nil, err
	}
	defer leave()
	if id > 0 {
		r.ID = kv.LeaseID(id)
		res, err := s.opts.Service.Lease(ctx, &r)
		if problem.CodeOf(err) != problem.LeaseNotFound {
			return res, toEtcdError(err)
		}
	}
	rev, err := s.currentRevision(ctx)
	return &kv.LeaseResult{Revision: rev}, err
}

// LeaseTimeToLive implements [pb.LeaseServer]. A missing lease is reported with TTL -1.
func (s leaseService) LeaseTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	res, err := s.lookUpOrRenew(ctx, r.ID, kv.LeaseRequest{Keys: r.Keys})
	if err != nil {
		return nil, err
	}
	response := &pb.LeaseTimeToLiveResponse{Header: s.header(res.Revision), ID: r.ID, TTL: -1}
	if len(res.Leases) == 0 {
		return response, nil
	}
	l := &res.Leases[0]
	response.TTL, response.GrantedTTL = int64(l.Remaining/time.Second), int64(l.TTL/time.Second)
	c, cost := callFromContext(ctx), int64(0)
	for _, key := range l.Keys {
		cost += c.bytesCost(len(key) + elementSize)
	}
	if c.tryCharge(cost) != nil { // Keys share memory with their values, so drop them while waiting.
		if err := c.awaitQuota(ctx, cost); err != nil {
			return nil, err
		}
		return s.LeaseTimeToLive(ctx, r)
	}
	for _, key := range l.Keys {
		response.Keys = append(response.Keys, []byte(key))
	}
	return response, nil
}

// LeaseLeases implements [pb.LeaseServer].
func (s leaseService) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	res, err := s.opts.Service.Lease(ctx, &kv.LeaseRequest{})
	if err != nil {
		return nil, toEtcdError(err)
	}
	c := callFromContext(ctx)
	if err := c.chargeResponse(ctx, c.bytesCost(len(res.Leases)*3*elementSize)); err != nil {
		return nil, err
	}
	response := &pb.LeaseLeasesResponse{Header: s.header(res.Revision)}
	for i := range res.Leases {
		response.Leases = append(response.Leases, &pb.LeaseStatus{ID: int64(res.Leases[i].ID)})
	}
	return response, nil
}
