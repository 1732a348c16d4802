package etcdapi

import (
	"context"
	"hash/crc32"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
)

// clusterService implements etcd's Cluster and Maintenance services.
type clusterService struct {
	*API
	pb.UnimplementedClusterServer
	pb.UnimplementedMaintenanceServer
}

// Status implements [pb.MaintenanceServer]. It reports the map's primary as the leader and its revision as the Raft
// index. If the map cannot be read, the response carries the error and no leader.
func (s clusterService) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	res := &pb.StatusResponse{Version: Version, StorageVersion: Version}
	rev, err := s.currentRevision(ctx)
	if err != nil {
		res.Errors = []string{rpctypes.ErrorDesc(err)}
	}
	res.Header = s.header(rev)
	res.RaftTerm, res.RaftIndex, res.RaftAppliedIndex = res.Header.RaftTerm, uint64(rev), uint64(rev)
	if primary := s.opts.Route().Primary; primary.Address != "" && err == nil {
		res.Leader = hashID(primary.Address)
	}
	if s.opts.Size != nil {
		res.DbSize = s.opts.Size()
		res.DbSizeInUse = res.DbSize
	}
	return res, nil
}

// Alarm implements [pb.MaintenanceServer]. Alarms are never raised: a full map rejects writes automatically and accepts
// them again once space is freed.
func (s clusterService) Alarm(ctx context.Context, _ *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	_, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	return &pb.AlarmResponse{Header: s.header(0)}, nil
}

// Defragment implements [pb.MaintenanceServer] as a no-op.
func (s clusterService) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	_, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	return &pb.DefragmentResponse{Header: s.header(0)}, nil
}

// HashKV implements [pb.MaintenanceServer]. All processes return the same hash for a revision, but it differs from the
// hash etcd would compute for the same keys.
func (s clusterService) HashKV(ctx context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	req := &kv.RangeRequest{Key: "\x00", End: kv.NoEnd, At: kv.Revision(max(0, r.Revision))}
	res, err := s.opts.Service.Range(ctx, req)
	if err != nil {
		return nil, toEtcdError(err)
	}
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	var buf []byte
	err = s.forEachPage(ctx, res, func(entries []*kv.Entry) error {
		for _, e := range entries {
			buf = kv.AppendEntry(buf[:0], e)
			_, _ = sum.Write(buf) // cannot fail
		}
		buf = nil // Don't pin a large value while waiting for a slot.
		return nil
	})
	if err != nil {
		return nil, toEtcdError(err)
	}
	hashRev := int64(res.Revision)
	if r.Revision > 0 {
		hashRev = r.Revision
	}
	return &pb.HashKVResponse{Header: s.header(res.Revision), Hash: sum.Sum32(), HashRevision: hashRev}, nil
}

// MemberList implements [pb.ClusterServer]. It lists all monitors and nodes, since a client can use any of them,
// starting with this process.
func (s clusterService) MemberList(ctx context.Context, _ *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	scheme := "http://"
	switch {
	case access.PeerFromContext(ctx).Encrypted:
		scheme = "https://"
	case strings.HasPrefix(s.opts.Address, "/"):
		scheme = "unix://"
	}

	c, processes := callFromContext(ctx), s.opts.Route().Processes()
	cost := c.sizedEntryCost(len(s.opts.Name) + len(s.opts.Address))
	for _, address := range processes {
		cost += c.sizedEntryCost(2 * len(address))
	}
	if err := c.chargeResponse(ctx, cost); err != nil {
		return nil, err
	}
	res := &pb.MemberListResponse{Header: s.header(0)}
	add := func(name, address string) {
		member := &pb.Member{ID: hashID(address), Name: name, ClientURLs: []string{scheme + address}}
		res.Members = append(res.Members, member)
	}
	add(s.opts.Name, s.opts.Address)
	for _, address := range processes {
		if address != s.opts.Address {
			add(address, address)
		}
	}
	return res, nil
}
