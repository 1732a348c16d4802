package etcdapi

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

const (
	// entryCost is about what an entry takes in an answer, beside its key and value.
	entryCost = 160
	// pageSize is about how many bytes of an answer are converted at a time.
	pageSize = 1 << 20
)

// kvService is etcd's service KV.
type kvService struct {
	*API
	pb.UnimplementedKVServer
}

// Range implements [pb.KVServer].
func (a kvService) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, leave, err := a.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	m := a.opts.Budget.Memory()
	defer m.Release()
	return a.gather(ctx, r, &m, math.MaxInt)
}

// gather returns the answer to a read, which has at most so many bytes of keys and values.
func (a kvService) gather(ctx context.Context, r *pb.RangeRequest, m *quota.Memory, limit int) (*pb.RangeResponse, error) {
	before := m.Size()
	for {
		res, err := a.gatherOnce(ctx, r, m, limit)
		if r.Revision > 0 || !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return res, err
		}
		m.ShrinkTo(before) // the present state was forgotten while it was read
	}
}

func (a kvService) gatherOnce(ctx context.Context, r *pb.RangeRequest, m *quota.Memory, limit int) (*pb.RangeResponse, error) {
	var kvs []*mvccpb.KeyValue
	found, err := a.read(ctx, r, m, func(page []*mvccpb.KeyValue) error {
		for _, e := range page {
			if limit -= len(e.Key) + len(e.Value); limit < 0 {
				return rpctypes.ErrGRPCRequestTooLarge
			}
		}
		kvs = append(kvs, page...)
		return nil
	})
	if err != nil {
		return nil, errorOf(err)
	}
	res := rangeResponse(r, kvs, found.Count, found.More)
	res.Header = a.header(found.Revision)
	return res, nil
}

// read calls take with pages of a read's entries, until it returns an error. The memory for them
// is taken from m.
func (a kvService) read(ctx context.Context, r *pb.RangeRequest, m *quota.Memory, take func([]*mvccpb.KeyValue) error) (*kv.RangeResult, error) {
	if err := checkRange(r); err != nil {
		return nil, err
	}
	q := &kv.RangeRequest{Limit: limitOf(r), At: kv.Revision(max(0, r.Revision))}
	if q.Key, q.End = rangeOf(r.Key, r.RangeEnd); r.Serializable {
		q.Level = kv.Recent
	}
	res, err := a.opts.Service.Range(ctx, q)
	if err != nil {
		return nil, err
	}
	defer res.Close()
	for {
		entries, err := res.Next(ctx)
		if err != nil || len(entries) == 0 {
			return res, err
		}
		for len(entries) > 0 {
			n, size := 0, 0
			for n < len(entries) && size < pageSize {
				size += len(entries[n].Key) + len(entries[n].Value) + entryCost
				n++
			}
			if err := m.Acquire(ctx, int64(size)); err != nil {
				return nil, err
			}
			if err := take(keyValues(entries[:n], r)); err != nil {
				return nil, err
			}
			entries = entries[n:]
		}
	}
}

// RangeStream implements [pb.KVServer]. The last message has entries, too, and all that is no entry.
func (a kvService) RangeStream(r *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeStreamResponse]) error {
	send := func(part *pb.RangeResponse) error {
		return out.Send(&pb.RangeStreamResponse{RangeResponse: part})
	}
	if r.CountOnly || filters(r) || sorts(r) {
		res, err := a.Range(out.Context(), r)
		if err != nil {
			return err
		}
		return send(res)
	}
	ctx, leave, err := a.enter(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	m := a.opts.Budget.Memory() // a page that waits for the next one is not counted
	defer m.Release()
	var last []*mvccpb.KeyValue
	found, err := a.read(ctx, r, &m, func(page []*mvccpb.KeyValue) (err error) {
		if last != nil {
			err = send(rangeResponse(r, last, 0, false))
			m.Release()
		}
		last = page
		return err
	})
	if err != nil {
		return errorOf(err)
	}
	res := rangeResponse(r, last, found.Count, found.More)
	res.Header = a.header(found.Revision)
	return send(res)
}

// Put implements [pb.KVServer].
func (a kvService) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	op, err := putOf(r)
	if err != nil {
		return nil, err
	}
	done, h, err := a.write(ctx, op)
	if err != nil {
		return nil, err
	}
	return putResponse(done, h), nil
}

// DeleteRange implements [pb.KVServer].
func (a kvService) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	op, err := deletionOf(r)
	if err != nil {
		return nil, err
	}
	done, h, err := a.write(ctx, op)
	if err != nil {
		return nil, err
	}
	return deleteResponse(done, h), nil
}

// Compact implements [pb.KVServer].
func (a kvService) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	_, h, err := a.write(ctx, kv.Op{Kind: kv.OpCompact, At: kv.Revision(max(1, r.Revision))})
	if err != nil {
		return nil, err
	}
	return &pb.CompactionResponse{Header: h}, nil
}

// checkRange returns etcd's error for a read that is not valid.
func checkRange(r *pb.RangeRequest) error {
	if len(r.Key) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	_, order := pb.RangeRequest_SortOrder_name[int32(r.SortOrder)]
	_, target := pb.RangeRequest_SortTarget_name[int32(r.SortTarget)]
	if !order || !target {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

// rangeOf returns the end of a range as package kv has it. There, a range must not end before it
// begins.
func rangeOf(key, end []byte) (string, string) {
	from, to := string(key), string(end)
	if to != "" && to != kv.NoEnd && to < from {
		to = from
	}
	return from, to
}

// limitOf returns the most entries that the map is asked for; 0: all. Where entries are left out or
// sorted here, the limit counts only after that. But as in etcd, a read with a target and no order
// sorts one entry more than the limit.
func limitOf(r *pb.RangeRequest) int {
	switch {
	case r.CountOnly:
		return 1 // the count comes with them
	case r.Limit <= 0 || filters(r) || sorts(r) && r.SortOrder != pb.RangeRequest_NONE:
		return 0
	case sorts(r):
		return int(min(r.Limit, 1<<30)) + 1
	}
	return int(min(r.Limit, 1<<30))
}

// filters returns true if a read leaves out entries by their revisions.
func filters(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// sorts returns true if the entries of a read are not wanted in the order of their keys.
func sorts(r *pb.RangeRequest) bool {
	return r.SortTarget != pb.RangeRequest_KEY || r.SortOrder == pb.RangeRequest_DESCEND
}

// keyValue returns an entry as etcd has it; nil for nil.
func keyValue(e *kv.Entry) *mvccpb.KeyValue {
	if e == nil {
		return nil
	}
	return &mvccpb.KeyValue{
		Key: []byte(e.Key), Value: []byte(e.Value), CreateRevision: int64(e.Create), ModRevision: int64(e.Mod),
		Version: int64(e.Version), Lease: int64(e.Lease),
	}
}

// keyValues returns the entries that pass the filters of a read, or all if r is nil.
func keyValues(entries []*kv.Entry, r *pb.RangeRequest) []*mvccpb.KeyValue {
	var out []*mvccpb.KeyValue
	for _, e := range entries {
		if r == nil || passes(r, e) {
			out = append(out, keyValue(e))
		}
	}
	return out
}

// passes returns true if the filters of a read let an entry pass.
func passes(r *pb.RangeRequest, e *kv.Entry) bool {
	within := func(at kv.Revision, least, most int64) bool {
		return int64(at) >= least && (most == 0 || int64(at) <= most)
	}
	return within(e.Mod, r.MinModRevision, r.MaxModRevision) && within(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
}

// rangeResponse returns the answer to a read, without a header. kvs are those that passed the
// filters, and all of them if the read sorts or filters.
func rangeResponse(r *pb.RangeRequest, kvs []*mvccpb.KeyValue, count int, more bool) *pb.RangeResponse {
	res := &pb.RangeResponse{Count: int64(count), More: more}
	if r.CountOnly {
		res.More = false
		return res
	}
	if sorts(r) {
		slices.SortStableFunc(kvs, order(r))
	}
	if r.Limit > 0 && int64(len(kvs)) > r.Limit {
		kvs, res.More = kvs[:r.Limit], true
	}
	if r.KeysOnly {
		for _, e := range kvs {
			e.Value = nil
		}
	}
	res.Kvs = kvs
	return res
}

// order returns the comparison by which a read sorts.
func order(r *pb.RangeRequest) func(a, b *mvccpb.KeyValue) int {
	compare := func(a, b *mvccpb.KeyValue) int {
		switch r.SortTarget {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.ModRevision, b.ModRevision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.Value, b.Value)
		case pb.RangeRequest_KEY:
		}
		return bytes.Compare(a.Key, b.Key)
	}
	if r.SortOrder == pb.RangeRequest_DESCEND {
		return func(a, b *mvccpb.KeyValue) int { return compare(b, a) }
	}
	return compare
}

// putOf returns the operation of a put.
func putOf(r *pb.PutRequest) (kv.Op, error) {
	op := kv.Op{
		Kind: kv.OpPut, Key: string(r.Key), Value: string(r.Value), Lease: kv.LeaseID(r.Lease),
		Prev: r.PrevKv, KeepValue: r.IgnoreValue, KeepLease: r.IgnoreLease,
	}
	switch {
	case len(r.Key) == 0:
		return op, rpctypes.ErrGRPCEmptyKey
	case r.IgnoreValue && len(r.Value) > 0:
		return op, rpctypes.ErrGRPCValueProvided
	case r.IgnoreLease && r.Lease != 0:
		return op, rpctypes.ErrGRPCLeaseProvided
	case r.Lease < 0:
		return op, rpctypes.ErrGRPCLeaseNotFound
	}
	return op, nil
}

func putResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.PutResponse {
	res := &pb.PutResponse{Header: h}
	if len(o.Entries) > 0 {
		res.PrevKv = keyValue(o.Entries[0])
	}
	return res
}

// deletionOf returns the operation of a deletion.
func deletionOf(r *pb.DeleteRangeRequest) (kv.Op, error) {
	op := kv.Op{Kind: kv.OpDelete, Prev: r.PrevKv}
	if len(r.Key) == 0 {
		return op, rpctypes.ErrGRPCEmptyKey
	}
	op.Key, op.End = rangeOf(r.Key, r.RangeEnd)
	return op, nil
}

func deleteResponse(o *kv.OpResult, h *pb.ResponseHeader) *pb.DeleteRangeResponse {
	return &pb.DeleteRangeResponse{Header: h, Deleted: int64(o.Count), PrevKvs: keyValues(o.Entries, nil)}
}
