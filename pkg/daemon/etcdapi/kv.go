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
	// entryCost is about how many bytes an entry takes in an answer, in addition to its key and value.
	entryCost = 160
	// pageSize is about how many bytes of entries are converted at a time.
	pageSize = 1 << 20
)

// kvService is etcd's service KV. Its method Txn is in txn.go.
type kvService struct {
	*API
	pb.UnimplementedKVServer
}

// Range implements [pb.KVServer].
func (s kvService) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, leave, err := s.enter(ctx, false)
	if err != nil {
		return nil, err
	}
	defer leave()
	m := s.opts.Budget.Memory()
	defer m.Release()
	return s.collect(ctx, r, &m, math.MaxInt)
}

// collect reads a whole range, and returns it as one answer. The entries count in m. It fails if their keys and
// values have more than limit bytes. A read of the current state begins anew if a compaction overtakes it: the
// client has not named a revision, so it would not expect the error "compacted".
func (s kvService) collect(
	ctx context.Context, r *pb.RangeRequest, m *quota.Memory, limit int,
) (*pb.RangeResponse, error) {
	before := m.Size()
	for {
		res, err := s.collectOnce(ctx, r, m, limit)
		if r.Revision > 0 || !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return res, err
		}
		m.ShrinkTo(before)
	}
}

// collectOnce is one attempt of [kvService.collect].
func (s kvService) collectOnce(
	ctx context.Context, r *pb.RangeRequest, m *quota.Memory, limit int,
) (*pb.RangeResponse, error) {
	var kvs []*mvccpb.KeyValue
	found, err := s.readPages(ctx, r, m, func(page []*mvccpb.KeyValue) error {
		for _, e := range page {
			limit -= len(e.Key) + len(e.Value)
			if limit < 0 {
				return rpctypes.ErrGRPCRequestTooLarge
			}
		}
		kvs = append(kvs, page...)
		return nil
	})
	if err != nil {
		return nil, toEtcdError(err)
	}
	res := rangeResponse(r, kvs, found.Count, found.More)
	res.Header = s.header(found.Revision)
	return res, nil
}

// readPages reads a range, and calls visit with each page of the entries that pass the filters of r. It acquires
// memory in m before it converts a page, and stops at the first error. The result is closed already: it is returned
// for its revision and its count.
func (s kvService) readPages(
	ctx context.Context, r *pb.RangeRequest, m *quota.Memory, visit func([]*mvccpb.KeyValue) error,
) (*kv.RangeResult, error) {
	if err := checkRange(r); err != nil {
		return nil, err
	}
	q := &kv.RangeRequest{Limit: limitOf(r), At: kv.Revision(max(0, r.Revision))}
	q.Key, q.End = rangeOf(r.Key, r.RangeEnd)
	if r.Serializable {
		q.Level = kv.Recent
	}
	res, err := s.opts.Service.Range(ctx, q)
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
			if err := visit(keyValues(entries[:n], r)); err != nil {
				return nil, err
			}
			entries = entries[n:]
		}
	}
}

// RangeStream implements [pb.KVServer]. It sends a range page by page. The last message has the header and the count
// together with the last page, so each page is held back until the next one is read. A read that only counts,
// filters or sorts is answered with a single message.
func (s kvService) RangeStream(r *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeStreamResponse]) error {
	send := func(part *pb.RangeResponse) error {
		return out.Send(&pb.RangeStreamResponse{RangeResponse: part})
	}
	if r.CountOnly || hasFilter(r) || needsSort(r) {
		res, err := s.Range(out.Context(), r)
		if err != nil {
			return err
		}
		return send(res)
	}
	ctx, leave, err := s.enter(out.Context(), false)
	if err != nil {
		return err
	}
	defer leave()
	m := s.opts.Budget.Memory() // The page that is held back is not always counted.
	defer m.Release()
	var last []*mvccpb.KeyValue
	found, err := s.readPages(ctx, r, &m, func(page []*mvccpb.KeyValue) (err error) {
		if last != nil {
			err = send(rangeResponse(r, last, 0, false))
			m.Release()
		}
		last = page
		return err
	})
	if err != nil {
		return toEtcdError(err)
	}
	res := rangeResponse(r, last, found.Count, found.More)
	res.Header = s.header(found.Revision)
	return send(res)
}

// Put implements [pb.KVServer].
func (s kvService) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	op, err := putOf(r)
	if err != nil {
		return nil, err
	}
	result, h, err := s.executeOp(ctx, op)
	if err != nil {
		return nil, err
	}
	return putResponse(result, h), nil
}

// DeleteRange implements [pb.KVServer].
func (s kvService) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	op, err := deletionOf(r)
	if err != nil {
		return nil, err
	}
	result, h, err := s.executeOp(ctx, op)
	if err != nil {
		return nil, err
	}
	return deleteResponse(result, h), nil
}

// Compact implements [pb.KVServer].
func (s kvService) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	_, h, err := s.executeOp(ctx, kv.Op{Kind: kv.OpCompact, At: kv.Revision(max(1, r.Revision))})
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

// rangeOf returns the bounds of a range for package kv. etcd allows a range to end before it begins, and package kv
// does not. Such a range becomes an empty one.
func rangeOf(key, end []byte) (string, string) {
	from, to := string(key), string(end)
	if to != "" && to != kv.NoEnd && to < from {
		to = from
	}
	return from, to
}

// limitOf returns how many entries to ask the map for, or 0 for all. The map neither filters nor sorts. If a read
// does, its limit can only be applied afterwards, by [rangeResponse]. There is one exception, as in etcd: a read with
// a sort target but no sort order sorts only the first entries, one more than its limit.
func limitOf(r *pb.RangeRequest) int {
	switch {
	case r.CountOnly:
		return 1 // The count does not depend on the limit, and 0 would mean all.
	case r.Limit <= 0 || hasFilter(r) || (needsSort(r) && r.SortOrder != pb.RangeRequest_NONE):
		return 0
	case needsSort(r):
		return int(min(r.Limit, 1<<30)) + 1
	}
	return int(min(r.Limit, 1<<30))
}

// hasFilter reports whether a read leaves out entries by their revisions.
func hasFilter(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// needsSort reports whether a read wants another order than that of ascending keys.
func needsSort(r *pb.RangeRequest) bool {
	return r.SortTarget != pb.RangeRequest_KEY || r.SortOrder == pb.RangeRequest_DESCEND
}

// keyValue converts an entry to etcd's form. It returns nil for nil.
func keyValue(e *kv.Entry) *mvccpb.KeyValue {
	if e == nil {
		return nil
	}
	return &mvccpb.KeyValue{
		Key: []byte(e.Key), Value: []byte(e.Value), CreateRevision: int64(e.Create), ModRevision: int64(e.Mod),
		Version: int64(e.Version), Lease: int64(e.Lease),
	}
}

// keyValues converts the entries that pass the filters of r. If r is nil, it converts all.
func keyValues(entries []*kv.Entry, r *pb.RangeRequest) []*mvccpb.KeyValue {
	var out []*mvccpb.KeyValue
	for _, e := range entries {
		if r == nil || passesFilter(r, e) {
			out = append(out, keyValue(e))
		}
	}
	return out
}

// passesFilter reports whether the revisions of an entry are within the bounds of a read. A bound of 0 is no bound.
func passesFilter(r *pb.RangeRequest, e *kv.Entry) bool {
	within := func(at kv.Revision, low, high int64) bool {
		return int64(at) >= low && (high == 0 || int64(at) <= high)
	}
	return within(e.Mod, r.MinModRevision, r.MaxModRevision) &&
		within(e.Create, r.MinCreateRevision, r.MaxCreateRevision)
}

// rangeResponse returns the answer to a read, without a header. kvs are the entries that have passed the filters.
// It sorts them in place, applies the limit, and removes the values if the read wants only keys.
func rangeResponse(r *pb.RangeRequest, kvs []*mvccpb.KeyValue, count int, more bool) *pb.RangeResponse {
	res := &pb.RangeResponse{Count: int64(count), More: more}
	if r.CountOnly {
		res.More = false
		return res
	}
	if needsSort(r) {
		slices.SortStableFunc(kvs, comparator(r))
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

// comparator returns the function by which the entries of a read are sorted.
func comparator(r *pb.RangeRequest) func(a, b *mvccpb.KeyValue) int {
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

// putOf translates a put into an operation, or returns etcd's error if the put is not valid.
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

// deletionOf translates a deletion into an operation, or returns etcd's error if the deletion is not valid.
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
