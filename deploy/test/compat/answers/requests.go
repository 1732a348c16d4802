package main

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// random makes requests. Revisions count from the start of a round, which is revision 1.
type random struct {
	*rand.Rand
	now  int64 // the newest revision
	wide bool  // there are many keys, some with large values
}

// few is true once in n times.
func (r *random) few(n int) bool { return r.IntN(n) == 0 }

// keys are few, so that requests meet. If there are more than twelve, etcd does not sort them stably.
var keys = []string{"a", "a\x00", "aa", "ab", "b", "ba", "c", "\x00", "\xff", "\xff\xff", strings.Repeat("k", 1024)}

func (r *random) key() []byte {
	switch {
	case r.few(200):
		return nil
	case r.few(300):
		return []byte(strings.Repeat("k", 1025))
	}
	if r.wide && !r.few(3) {
		return fmt.Appendf(nil, "b%02d", r.IntN(60))
	}
	return []byte(pick(r.Rand, keys...))
}

// end returns the end of a range: of one key, of all further ones, of a prefix, or any.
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
	case r.few(100) || (r.wide && r.few(8)):
		return []byte(strings.Repeat("v", pick(r.Rand, 1<<10, 64<<10, 300<<10)))
	case r.few(500):
		return []byte(strings.Repeat("v", pick(r.Rand, 3<<19-4<<10, 3<<19+1, 2<<20, 3<<20)))
	}
	return []byte(pick(r.Rand, "", "0", "1", "2", "10", "\x00", "\xff\xfe", "ä"))
}

// revision returns 0, one that is kept or forgotten, or one of the future.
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

// maybe returns a revision once in n times, or else 0.
func (r *random) maybe(n int) int64 {
	if r.few(n) {
		return r.revision()
	}
	return 0
}

// lease returns an id. There are few, so that they meet.
func (r *random) lease() int64 {
	if r.few(50) {
		return pick[int64](r.Rand, math.MaxInt64, -1)
	}
	return 1 + r.Int64N(4)
}

func (r *random) get() *pb.RangeRequest {
	q := &pb.RangeRequest{Key: r.key(), Revision: r.maybe(3), KeysOnly: r.few(6), CountOnly: r.few(10), Serializable: r.few(4)}
	q.RangeEnd = r.end(q.Key)
	if r.few(3) {
		q.Limit = pick[int64](r.Rand, 1, 2, 3, 5, 100, -1, math.MaxInt64)
	}
	if r.few(3) {
		q.SortOrder = pb.RangeRequest_SortOrder(r.IntN(3))
		if !r.wide {
			q.SortTarget = pb.RangeRequest_SortTarget(r.IntN(5))
		}
	}
	if r.few(200) {
		q.SortOrder, q.SortTarget = pick(r.Rand, q.SortOrder, 3, -1), pick(r.Rand, q.SortTarget, 5, -1)
	}
	if r.few(5) {
		q.MinModRevision, q.MaxModRevision = r.maybe(3), r.maybe(3)
		q.MinCreateRevision, q.MaxCreateRevision = r.maybe(3), r.maybe(3)
	}
	return q
}

func (r *random) put() *pb.PutRequest {
	q := &pb.PutRequest{Key: r.key(), PrevKv: r.few(3), IgnoreValue: r.few(12), IgnoreLease: r.few(12)}
	if !q.IgnoreValue || r.few(20) {
		q.Value = r.value()
	}
	if r.few(5) && (!q.IgnoreLease || r.few(10)) {
		q.Lease = r.lease()
	}
	return q
}

func (r *random) deletion() *pb.DeleteRangeRequest {
	q := &pb.DeleteRangeRequest{Key: r.key(), PrevKv: r.few(2)}
	if r.few(3) {
		q.RangeEnd = r.end(q.Key)
	}
	return q
}

func (r *random) compare() *pb.Compare {
	c := &pb.Compare{Key: r.key(), Result: pb.Compare_CompareResult(r.IntN(4)), Target: pb.Compare_CompareTarget(r.IntN(5))}
	if r.few(3) {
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
	if r.few(100) { // the number is missing
		c.TargetUnion = nil
	}
	return c
}

// transaction returns one that etcd survives: it ends when a put keeps something of a key that the
// same transaction has deleted.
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

// deletes returns true if a transaction can delete something.
func deletes(t *pb.TxnRequest) (found bool) {
	eachMessage(t.ProtoReflect(), func(m protoreflect.Message) {
		_, ok := m.Interface().(*pb.DeleteRangeRequest)
		found = found || ok
	})
	return found
}

// txn returns a transaction. It can have others, up to so many levels.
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
	if r.few(300) {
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
		case !r.few(20):
			op.Request = r.nestedGet()
		}
		all = append(all, op)
	}
	return all
}

// nestedGet returns a read without a negative revision, which means the present only outside of
// transactions.
func (r *random) nestedGet() *pb.RequestOp_RequestRange {
	q := r.get()
	q.Revision = max(q.Revision, 0)
	return &pb.RequestOp_RequestRange{RequestRange: q}
}

func (r *random) watch() *pb.WatchCreateRequest {
	w := &pb.WatchCreateRequest{
		Key: r.key(), StartRevision: r.maybe(2), PrevKv: r.few(2), Fragment: r.few(3), ProgressNotify: r.few(3),
	}
	if tooLong(w) {
		w.Key = nil
	}
	w.RangeEnd = r.end(w.Key)
	if w.StartRevision > r.now+5 { // events come after a few more changes
		w.StartRevision = r.now + 2
	}
	if r.few(4) {
		w.Filters = append(w.Filters, pick(r.Rand, pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE))
	}
	if r.few(20) {
		w.WatchId = 1 + r.Int64N(3)
	}
	return w
}
