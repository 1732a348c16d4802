package etcdapi

import (
	"context"
	"hash/crc32"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
)

// clusterService is etcd's services Cluster and Maintenance.
type clusterService struct {
	*API
	pb.UnimplementedClusterServer
	pb.UnimplementedMaintenanceServer
}

// Status implements [pb.MaintenanceServer].
func (a clusterService) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	res := &pb.StatusResponse{Version: Version, StorageVersion: Version}
	now, err := a.present(ctx)
	if err != nil {
		res.Errors = []string{rpctypes.ErrorDesc(err)}
	}
	res.Header = a.header(now)
	res.RaftTerm, res.RaftIndex, res.RaftAppliedIndex = res.Header.RaftTerm, uint64(now), uint64(now)
	if primary := a.opts.View().Primary; primary.Address != "" && err == nil {
		res.Leader = idOf(primary.Address)
	}
	if a.opts.Size != nil {
		res.DbSize = a.opts.Size()
		res.DbSizeInUse = res.DbSize
	}
	return res, nil
}

// Alarm implements [pb.MaintenanceServer]. There are none: a full map refuses writes by itself, and
// accepts them again when there is room.
func (a clusterService) Alarm(ctx context.Context, _ *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	_, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	return &pb.AlarmResponse{Header: a.header(0)}, nil
}

// Defragment implements [pb.MaintenanceServer]. There is nothing to do.
func (a clusterService) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	_, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	return &pb.DefragmentResponse{Header: a.header(0)}, nil
}

// HashKV implements [pb.MaintenanceServer]. The hash is the same at each process, but not the one
// that an etcd with the same keys has.
func (a clusterService) HashKV(ctx context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	res, err := a.opts.Service.Range(ctx, &kv.RangeRequest{Key: "\x00", End: kv.NoEnd, At: kv.Revision(max(0, r.Revision))})
	if err != nil {
		return nil, errorOf(err)
	}
	defer res.Close()
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	var buf []byte
	for {
		entries, err := res.Next(ctx)
		if err != nil {
			return nil, errorOf(err)
		}
		if len(entries) == 0 {
			break
		}
		for _, e := range entries {
			buf = kv.AppendEntry(buf[:0], e)
			_, _ = sum.Write(buf) // it never fails
		}
	}
	at := int64(res.Revision)
	if r.Revision > 0 {
		at = r.Revision
	}
	return &pb.HashKVResponse{Header: a.header(res.Revision), Hash: sum.Sum32(), HashRevision: at}, nil
}

// MemberList implements [pb.ClusterServer]. Clients may go on at any of the members: monitors and
// nodes. This one comes first.
func (a clusterService) MemberList(ctx context.Context, _ *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	scheme := "http://"
	if access.PeerOf(ctx).Encrypted {
		scheme = "https://"
	}
	res := &pb.MemberListResponse{Header: a.header(0)}
	add := func(name, address string) {
		res.Members = append(res.Members, &pb.Member{ID: idOf(address), Name: name, ClientURLs: []string{scheme + address}})
	}
	add(a.opts.Name, a.opts.Address)
	for _, address := range a.opts.View().Processes() {
		if address != a.opts.Address {
			add(address, address)
		}
	}
	return res, nil
}
