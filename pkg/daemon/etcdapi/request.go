package etcdapi

import (
	"cmp"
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

// rangeOf returns the end of a range as package kv has it. There, a range must not end before it
// begins.
func rangeOf(key, end []byte) (string, string) {
	from, to := string(key), string(end)
	if to != "" && to != kv.NoEnd && to < from {
		to = from
	}
	return from, to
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

// The errors of etcd that package rpctypes does not have.
var (
	errNoRange    = invalid("mvcc: watcher range is empty")
	errWatchTwice = invalid("mvcc: duplicate watch ID provided on the WatchStream")
)

// checkWatch returns etcd's error for a watch that is not valid.
func checkWatch(r *pb.WatchCreateRequest) error {
	key, end := cmp.Or(string(r.Key), "\x00"), string(r.RangeEnd)
	switch {
	case r.StartRevision < 0:
		return rpctypes.ErrGRPCCompacted
	case end != "" && end != kv.NoEnd && end <= key:
		return errNoRange
	}
	return nil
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

// deletionOf returns the operation of a deletion.
func deletionOf(r *pb.DeleteRangeRequest) (kv.Op, error) {
	op := kv.Op{Kind: kv.OpDelete, Prev: r.PrevKv}
	if len(r.Key) == 0 {
		return op, rpctypes.ErrGRPCEmptyKey
	}
	op.Key, op.End = rangeOf(r.Key, r.RangeEnd)
	return op, nil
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

// writesTwice returns true if etcd refuses operations for a key that they write twice.
func writesTwice(ops []kv.Op) bool {
	_, twice := writesOf(ops)
	return twice
}
