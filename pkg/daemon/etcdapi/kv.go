package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"math"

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

// carryOut carries out a transaction.
func (a *API) carryOut(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res, err := a.opts.Service.Txn(ctx, t)
	switch {
	case err != nil:
		return nil, errorOf(err)
	case res.Cut: // it was sent again after a failover, and what it had read is not known any more
		return nil, rpctypes.ErrGRPCTimeoutDueToLeaderFail
	}
	return res, nil
}

// write carries out a transaction of one operation.
func (a *API) write(ctx context.Context, op kv.Op) (*kv.OpResult, *pb.ResponseHeader, error) {
	ctx, leave, err := a.enter(ctx, true)
	if err != nil {
		return nil, nil, err
	}
	defer leave()
	res, err := a.carryOut(ctx, &kv.Txn{Then: []kv.Op{op}})
	if err != nil {
		return nil, nil, err
	}
	return new(res.Op(0)), a.header(res.Revision), nil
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

// Txn implements [pb.KVServer].
func (a kvService) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	t, past, err := txnOf(r)
	if err != nil {
		return nil, err
	}
	ctx, leave, err := a.enter(ctx, t.Writes())
	if err != nil {
		return nil, err
	}
	defer leave()
	m := a.opts.Budget.Memory() // for all reads together
	defer m.Release()
	left := kv.MaxRead
	read := func(q *pb.RangeRequest) (*pb.RangeResponse, error) {
		found, err := a.gather(ctx, q, &m, left)
		for _, e := range found.GetKvs() {
			left -= len(e.Key) + len(e.Value)
		}
		return found, err
	}
	answer := txnAnswer{past: map[*pb.RangeRequest]*pb.RangeResponse{}}
	for _, q := range past { // first: afterwards, a compaction could have removed what they read
		// The transaction is refused for these errors only if it comes to this read.
		answer.past[q], err = read(q)
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCCompacted) && !errors.Is(err, rpctypes.ErrGRPCFutureRev) {
			return nil, err
		}
	}
	res, err := a.carryOut(ctx, t)
	if err != nil {
		return nil, err
	}
	answer.read = func(q *pb.RangeRequest) *pb.RangeResponse {
		found, failed := read(q)
		if failed != nil && t.Writes() {
			failed = rpctypes.ErrGRPCTimeoutDueToLeaderFail // the transaction was applied
		}
		err = cmp.Or(err, failed)
		return found
	}
	out := answer.outermost(r, &res.Outcome, a.header(res.Revision)) // it may set err
	return out, err
}

// Compact implements [pb.KVServer].
func (a kvService) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	_, h, err := a.write(ctx, kv.Op{Kind: kv.OpCompact, At: kv.Revision(max(1, r.Revision))})
	if err != nil {
		return nil, err
	}
	return &pb.CompactionResponse{Header: h}, nil
}
