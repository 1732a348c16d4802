package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/kv"
)

const (
	// maxOps is the most conditions, or operations of a branch, that a transaction has together with
	// those that it is nested in. maxAll is the most operations of all branches together.
	maxOps = 128
	maxAll = 1000
	// maxRequest is the most bytes of a request. Like etcd, this leaves room for the framing.
	maxRequest = 1536<<10 + 512<<10
)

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

// txnOf returns a transaction, and its reads of earlier revisions. A [kv.Txn] only checks that these
// are possible, and reads the present state, which is to be ignored.
func txnOf(r *pb.TxnRequest) (t *kv.Txn, past []*pb.RangeRequest, err error) {
	d := &decoder{left: maxAll}
	if t, err = d.txn(r, maxOps); err == nil && (writesTwice(t.Then) || writesTwice(t.Else)) {
		err = rpctypes.ErrGRPCDuplicateKey
	}
	return t, d.past, err
}

// decoder reads a transaction and those nested in it.
type decoder struct {
	left int // operations that may follow
	past []*pb.RangeRequest
}

func (d *decoder) txn(r *pb.TxnRequest, most int) (*kv.Txn, error) {
	most -= max(len(r.Compare), len(r.Success), len(r.Failure))
	if d.left -= len(r.Success) + len(r.Failure); most < 0 || d.left < 0 {
		return nil, rpctypes.ErrGRPCTooManyOps
	}
	t := &kv.Txn{}
	for _, c := range r.Compare {
		cond, err := condOf(c)
		if err != nil {
			return nil, err
		}
		t.If = append(t.If, cond)
	}
	var err error
	if t.Then, err = d.ops(r.Success, most); err == nil {
		t.Else, err = d.ops(r.Failure, most)
	}
	return t, err
}

func (d *decoder) ops(requests []*pb.RequestOp, most int) ([]kv.Op, error) {
	ops := make([]kv.Op, 0, len(requests))
	for _, r := range requests {
		op, err := d.op(r, most)
		if err != nil {
			return nil, err
		}
		ops = append(ops, op)
	}
	return ops, nil
}

func (d *decoder) op(r *pb.RequestOp, most int) (kv.Op, error) {
	switch r := r.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		return putOf(r.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		op, err := deletionOf(r.RequestDeleteRange)
		if op.End == "" {
			op.End = op.Key + "\x00" // etcd allows to delete a key twice, and package kv only a range
		}
		return op, err
	case *pb.RequestOp_RequestRange:
		q := r.RequestRange
		op := kv.Op{Kind: kv.OpRange, Limit: limitOf(q)}
		if q.Revision > 0 {
			d.past = append(d.past, q)
			op.Limit, op.At = 1, kv.Revision(q.Revision)
		}
		op.Key, op.End = rangeOf(q.Key, q.RangeEnd)
		return op, checkRange(q)
	case *pb.RequestOp_RequestTxn:
		t, err := d.txn(r.RequestTxn, most)
		return kv.Op{Kind: kv.OpTxn, Txn: t}, err
	}
	return kv.Op{}, invalid("an operation of the transaction is empty: it is a range, a put, a deletion or a transaction")
}

var relations = map[pb.Compare_CompareResult]kv.Relation{
	pb.Compare_EQUAL: kv.Equal, pb.Compare_NOT_EQUAL: kv.NotEqual, pb.Compare_LESS: kv.Less, pb.Compare_GREATER: kv.Greater,
}

func condOf(c *pb.Compare) (kv.Cond, error) {
	if len(c.Key) == 0 {
		return kv.Cond{}, rpctypes.ErrGRPCEmptyKey
	}
	relation, ok := relations[c.Result]
	if !ok {
		return kv.Cond{}, invalid("the comparison %d is not known", c.Result)
	}
	out := kv.Cond{Is: relation}
	out.Key, out.End = rangeOf(c.Key, c.RangeEnd)
	var number int64
	switch c.Target {
	case pb.Compare_VALUE:
		out.Target, out.Value = kv.TargetValue, string(c.GetValue())
		return out, nil
	case pb.Compare_VERSION:
		out.Target, number = kv.TargetVersion, c.GetVersion()
	case pb.Compare_CREATE:
		out.Target, number = kv.TargetCreate, c.GetCreateRevision()
	case pb.Compare_MOD:
		out.Target, number = kv.TargetMod, c.GetModRevision()
	case pb.Compare_LEASE:
		out.Target, number = kv.TargetLease, c.GetLease()
	default:
		return out, invalid("the target %d of a comparison is not known", c.Target)
	}
	return positive(out, number), nil
}

// positive sets the number of a condition. Package kv has no negative ones: every number of an
// entry is greater.
func positive(c kv.Cond, number int64) kv.Cond {
	if number >= 0 {
		c.Numbers = []uint64{uint64(number)}
		return c
	}
	switch c.Is {
	case kv.Equal, kv.Less: // never
		c.Is, c.Numbers = kv.Less, []uint64{0}
	case kv.NotEqual, kv.Greater: // always
		c.Is, c.Numbers = kv.NotEqual, nil
	}
	return c
}

// writesTwice returns true if etcd refuses operations for a key that they write twice.
func writesTwice(ops []kv.Op) bool {
	_, twice := writesOf(ops)
	return twice
}

// writesOf returns what operations write. twice is true if etcd refuses them for a key that is put
// twice, or put and deleted. It looks at the deletions first, then at each nested transaction, whose
// branches may write the same keys, and then at the puts.
func writesOf(ops []kv.Op) (all written, twice bool) {
	for i := range ops {
		if ops[i].Kind == kv.OpDelete {
			all.deletions = append(all.deletions, ops[i])
		}
	}
	for i := range ops {
		if t := ops[i].Txn; t != nil {
			then, inThen := writesOf(t.Then)
			other, inElse := writesOf(t.Else)
			twice = twice || inThen || inElse || all.add(then, other)
		}
	}
	for i := range ops {
		if ops[i].Kind == kv.OpPut {
			twice = twice || all.add(written{puts: []string{ops[i].Key}})
		}
	}
	return all, twice
}

// written are the keys that operations write.
type written struct {
	puts      []string
	deletions []kv.Op
}

// has returns true if a key is among them. As in etcd, a deletion without an end does not count.
func (w *written) has(key string) bool {
	return slices.Contains(w.puts, key) || slices.ContainsFunc(w.deletions, func(d kv.Op) bool {
		return d.End != kv.NoEnd && kv.Covers(d.Key, d.End, key)
	})
}

// add adds what others write, and returns true if they put a key that is there already.
func (w *written) add(others ...written) (twice bool) {
	before := *w
	for _, o := range others {
		twice = twice || slices.ContainsFunc(o.puts, before.has)
		w.puts, w.deletions = append(w.puts, o.puts...), append(w.deletions, o.deletions...)
	}
	return twice
}

// txnAnswer converts the outcome of a transaction and of those nested in it.
type txnAnswer struct {
	past map[*pb.RangeRequest]*pb.RangeResponse   // answers to the reads of earlier revisions
	read func(*pb.RangeRequest) *pb.RangeResponse // for a revision that came between these and the transaction
	at   kv.Revision                              // before the next operation
	next kv.Revision                              // after one that changes something
}

// outermost returns the answer to the transaction that the client has sent.
func (a *txnAnswer) outermost(r *pb.TxnRequest, o *kv.Outcome, h *pb.ResponseHeader) *pb.TxnResponse {
	a.next = kv.Revision(h.Revision)
	if a.at = a.next; changes(o, branchOf(r, o)) {
		a.at--
	}
	res := a.txn(r, o)
	res.Header = h
	return res
}

func (a *txnAnswer) txn(r *pb.TxnRequest, o *kv.Outcome) *pb.TxnResponse {
	res := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: o.Succeeded}
	for i, request := range branchOf(r, o) {
		res.Responses = append(res.Responses, a.op(request, o.Op(i)))
	}
	return res
}

func (a *txnAnswer) op(r *pb.RequestOp, o kv.OpResult) *pb.ResponseOp {
	switch r := r.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: putResponse(&o, a.header(true))}}
	case *pb.RequestOp_RequestDeleteRange:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: deleteResponse(&o, a.header(o.Count > 0))}}
	case *pb.RequestOp_RequestRange:
		q := r.RequestRange
		found := a.past[q]
		switch {
		case found != nil:
		case q.Revision > 0:
			found = a.read(q)
		default:
			found = rangeResponse(q, keyValues(o.Entries, q), o.Count, o.More)
		}
		if found != nil {
			found.Header = a.header(false)
		}
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: found}}
	case *pb.RequestOp_RequestTxn:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: a.txn(r.RequestTxn, nestedOf(o))}}
	}
	return &pb.ResponseOp{}
}

// header returns the header of an operation. As in etcd, it has only the revision at this point.
func (a *txnAnswer) header(changed bool) *pb.ResponseHeader {
	if changed {
		a.at = a.next
	}
	return &pb.ResponseHeader{Revision: int64(a.at)}
}

// changes returns true if an operation has changed something.
func changes(o *kv.Outcome, requests []*pb.RequestOp) bool {
	for i, r := range requests {
		switch r := r.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			return true
		case *pb.RequestOp_RequestDeleteRange:
			if o.Op(i).Count > 0 {
				return true
			}
		case *pb.RequestOp_RequestTxn:
			if nested := nestedOf(o.Op(i)); changes(nested, branchOf(r.RequestTxn, nested)) {
				return true
			}
		}
	}
	return false
}

// branchOf returns the operations that were executed.
func branchOf(r *pb.TxnRequest, o *kv.Outcome) []*pb.RequestOp {
	if o.Succeeded {
		return r.Success
	}
	return r.Failure
}

// nestedOf returns the outcome of a nested transaction. It is empty if nothing in it had a result.
func nestedOf(o kv.OpResult) *kv.Outcome {
	if o.Txn == nil {
		return new(kv.Outcome)
	}
	return o.Txn
}
