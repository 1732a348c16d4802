package main

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// random generates requests. Revisions are relative to the start of the round, which is revision 1.
type random struct {
	*rand.Rand
	now  int64 // the latest revision
	wide bool  // use many keys, some with large values
}

// oneIn returns true with probability 1/n.
func (r *random) oneIn(n int) bool { return r.IntN(n) == 0 }

// keys is small so that requests conflict. etcd's sort is not stable for more than twelve keys.
var keys = []string{"a", "a\x00", "aa", "ab", "b", "ba", "c", "\x00", "\xff", "\xff\xff", strings.Repeat("k", 8192)}

func (r *random) key() []byte {
	switch {
	case r.oneIn(200):
		return nil
	case r.oneIn(300):
		return []byte(strings.Repeat("k", 8193))
	}
	if r.wide && !r.oneIn(3) {
		return fmt.Appendf(nil, "b%02d", r.IntN(60))
	}
	return []byte(pick(r.Rand, keys...))
}

// end returns a range end that selects a single key, all following keys, a prefix or an arbitrary range.
func (r *random) end(key []byte) []byte {
	switch r.IntN(8) {
	case 0, 1, 2:
		return nil
	case 3, 4:
		return []byte{0}
	case 5:
		end := []byte(string(key))
		for len(end) > 0 && end[len(end)-1] == 0xff {
			end = end[:len(end)-1]
		}
		if len(end) == 0 {
			return []byte{0}
		}
		end[len(end)-1]++
		return end
	}
	return r.key()
}

func (r *random) value() []byte {
	switch {
	case r.oneIn(100) || (r.wide && r.oneIn(8)):
		return []byte(strings.Repeat("v", pick(r.Rand, 1<<10, 64<<10, 300<<10)))
	case r.oneIn(500):
		return []byte(strings.Repeat("v", pick(r.Rand, 3<<19-4<<10, 3<<19+1, 2<<20, 3<<20)))
	}
	return []byte(pick(r.Rand, "", "0", "1", "2", "10", "\x00", "\xff\xfe", "ä"))
}

// revision returns a retained, compacted, future or invalid revision.
func (r *random) revision() int64 {
	switch r.IntN(12) {
	case 0:
		return r.now + pick[int64](r.Rand, 1, 2, 1000)
	case 1:
		return pick[int64](r.Rand, -1, math.MaxInt64/2)
	case 2:
		return r.now
	}
	return 1 + r.Int64N(r.now)
}

// maybe returns a revision with probability 1/n, and 0 otherwise.
func (r *random) maybe(n int) int64 {
	if r.oneIn(n) {
		return r.revision()
	}
	return 0
}

// lease returns a lease ID from a small set, so that requests conflict.
func (r *random) lease() int64 {
	if r.oneIn(50) {
		return pick[int64](r.Rand, math.MaxInt64, -1)
	}
	return 1 + r.Int64N(4)
}

func (r *random) get() *pb.RangeRequest {
	q := &pb.RangeRequest{Key: r.key(), Revision: r.maybe(3), KeysOnly: r.oneIn(6), CountOnly: r.oneIn(10), Serializable: r.oneIn(4)}
	q.RangeEnd = r.end(q.Key)
	if r.oneIn(3) {
		q.Limit = pick[int64](r.Rand, 1, 2, 3, 5, 100, -1, math.MaxInt64)
	}
	if r.oneIn(3) {
		q.SortOrder = pb.RangeRequest_SortOrder(r.IntN(3))
		if !r.wide {
			q.SortTarget = pb.RangeRequest_SortTarget(r.IntN(5))
		}
	}
	if r.oneIn(200) {
		q.SortOrder, q.SortTarget = pick(r.Rand, q.SortOrder, 3, -1), pick(r.Rand, q.SortTarget, 5, -1)
	}
	if r.oneIn(5) {
		q.MinModRevision, q.MaxModRevision = r.maybe(3), r.maybe(3)
		q.MinCreateRevision, q.MaxCreateRevision = r.maybe(3), r.maybe(3)
	}
	return q
}

func (r *random) put() *pb.PutRequest {
	q := &pb.PutRequest{Key: r.key(), PrevKv: r.oneIn(3), IgnoreValue: r.oneIn(12), IgnoreLease: r.oneIn(12)}
	if !q.IgnoreValue || r.oneIn(20) {
		q.Value = r.value()
	}
	if r.oneIn(5) && (!q.IgnoreLease || r.oneIn(10)) {
		q.Lease = r.lease()
	}
	return q
}

func (r *random) deletion() *pb.DeleteRangeRequest {
	q := &pb.DeleteRangeRequest{Key: r.key(), PrevKv: r.oneIn(2)}
	if r.oneIn(3) {
		q.RangeEnd = r.end(q.Key)
	}
	return q
}

func (r *random) compare() *pb.Compare {
	c := &pb.Compare{Key: r.key(), Result: pb.Compare_CompareResult(r.IntN(4)), Target: pb.Compare_CompareTarget(r.IntN(5))}
	if r.oneIn(3) {
		c.RangeEnd = r.end(c.Key)
	}
	switch c.Target {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: r.Int64N(5) - 1}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: r.maybe(2)}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: r.maybe(2)}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: r.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: pick(r.Rand, 0, r.lease())}
	}
	if r.oneIn(100) { // omit the operand
		c.TargetUnion = nil
	}
	return c
}

// transaction returns a transaction that is safe for etcd, which crashes if a put preserves the value or lease of a key
// deleted by the same transaction.
func (r *random) transaction() *pb.TxnRequest {
	t := r.txn(pick(r.Rand, 0, 1, 3, 6))
	if deletes(t) {
		eachMessage(t.ProtoReflect(), func(m protoreflect.Message) {
			if put, ok := m.Interface().(*pb.PutRequest); ok {
				put.IgnoreValue, put.IgnoreLease = false, false
			}
		})
	}
	return t
}

// deletes reports whether t contains a delete.
func deletes(t *pb.TxnRequest) (found bool) {
	eachMessage(t.ProtoReflect(), func(m protoreflect.Message) {
		_, ok := m.Interface().(*pb.DeleteRangeRequest)
		found = found || ok
	})
	return found
}

// txn returns a transaction nested up to the given number of levels.
func (r *random) txn(levels int) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range pick(r.Rand, 0, 0, 1, 1, 2, 3) {
		t.Compare = append(t.Compare, r.compare())
	}
	t.Success, t.Failure = r.ops(levels), r.ops(levels)
	return t
}

func (r *random) ops(levels int) (all []*pb.RequestOp) {
	n := pick(r.Rand, 0, 1, 1, 2, 3, 4)
	if r.oneIn(300) {
		n = pick(r.Rand, 127, 128, 129)
	}
	for range n {
		op := &pb.RequestOp{}
		switch k := r.IntN(20); {
		case k < 7:
			op.Request = &pb.RequestOp_RequestPut{RequestPut: r.put()}
		case k < 12:
			op.Request = r.nestedGet()
		case k < 16:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r.deletion()}
		case levels > 0:
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: r.txn(levels - 1)}
		case !r.oneIn(20):
			op.Request = r.nestedGet()
		}
		all = append(all, op)
	}
	return all
}

// nestedGet returns a read with a non-negative revision. A negative one means "latest" only outside transactions.
func (r *random) nestedGet() *pb.RequestOp_RequestRange {
	q := r.get()
	q.Revision = max(q.Revision, 0)
	return &pb.RequestOp_RequestRange{RequestRange: q}
}

func (r *random) watch() *pb.WatchCreateRequest {
	w := &pb.WatchCreateRequest{
		Key: r.key(), StartRevision: r.maybe(2), PrevKv: r.oneIn(2), Fragment: r.oneIn(3), ProgressNotify: r.oneIn(3),
	}
	if tooLong(w) {
		w.Key = nil
	}
	w.RangeEnd = r.end(w.Key)
	if w.StartRevision > r.now+5 { // events start after a few more writes
		w.StartRevision = r.now + 2
	}
	if r.oneIn(4) {
		w.Filters = append(w.Filters, pick(r.Rand, pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE))
	}
	if r.oneIn(20) {
		w.WatchId = 1 + r.Int64N(3)
	}
	return w
}
