package etcdapi

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func opPut(key, value string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value), PrevKv: true}}}
}

func opGet(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func opDelete(key, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func opTxn(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}

// TestTxn_Comparisons covers an existing key, a missing key and a range.
func TestTxn_Comparisons(t *testing.T) {
	f := newFixture(t)
	f.put("a=1 a=2 b=2") // a: create 2, mod 3, version 2; b: create 4, mod 4, version 1
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 10})
	require.NoError(t, err)
	_, err = f.Put(t.Context(), &pb.PutRequest{Key: []byte("l"), Lease: 7})
	require.NoError(t, err)
	value := func(v string) *pb.Compare {
		return &pb.Compare{Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte(v)}}
	}
	version := func(n int64) *pb.Compare {
		return &pb.Compare{Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: n}}
	}
	mod := func(n int64) *pb.Compare {
		return &pb.Compare{Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: n}}
	}
	create := func(n int64) *pb.Compare {
		return &pb.Compare{Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: n}}
	}
	lease := func(id int64) *pb.Compare {
		return &pb.Compare{Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: id}}
	}
	for _, c := range []struct {
		keys     string // key or key-end
		cond     *pb.Compare
		wantTrue string // which of = ! < > hold
	}{
		{"a", value("2"), "="},
		{"a", value("1"), "!>"},
		{"a", value("3"), "!<"},
		{"x", value(""), ""},
		{"a-c", value("2"), "="},
		{"a", version(2), "="},
		{"a", version(3), "!<"},
		{"x", version(0), "="},
		{"a-c", version(1), ""},
		{"a-c", version(0), "!>"},
		{"a", mod(3), "="},
		{"a", mod(2), "!>"},
		{"x", mod(1), "!<"},
		{"a", mod(-1), "!>"},
		{"x", mod(-1), "!>"},
		{"a", create(2), "="},
		{"a", create(9), "!<"},
		{"x-y", create(0), "="},
		{"l", lease(7), "="},
		{"l", lease(0), "!>"},
		{"a", lease(0), "="},
		{"a", lease(7), "!<"},
		{"x", lease(0), "="},
		{"a-m", lease(7), ""},
	} {
		for i, operator := range []pb.Compare_CompareResult{pb.Compare_EQUAL, pb.Compare_NOT_EQUAL, pb.Compare_LESS, pb.Compare_GREATER} {
			cond := proto.CloneOf(c.cond)
			key, end, _ := strings.Cut(c.keys, "-")
			cond.Key, cond.RangeEnd, cond.Result = []byte(key), []byte(end), operator
			res, err := f.Txn(t.Context(), &pb.TxnRequest{Compare: []*pb.Compare{cond}})
			require.NoError(t, err)
			require.Equal(t, strings.Contains(c.wantTrue, "=!<>"[i:i+1]), res.Succeeded, "%s: %s", c.keys, cond)
		}
	}
}

func TestTxn_Operations(t *testing.T) {
	f := newFixture(t)
	f.put("a=1 b=2 b=3")
	rangeAll := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), SortOrder: pb.RangeRequest_DESCEND, Limit: 2}
	missing := &pb.Compare{Key: []byte("x"), Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{}}
	r := &pb.TxnRequest{
		Compare: []*pb.Compare{missing},
		Success: []*pb.RequestOp{
			opPut("a", "4"), opDelete("b", ""), opDelete("b", ""), opGet(rangeAll), opGet(&pb.RangeRequest{Key: []byte("b"), Revision: 3}),
			opTxn(&pb.TxnRequest{Compare: []*pb.Compare{missing}, Success: []*pb.RequestOp{opPut("x", "5")}, Failure: []*pb.RequestOp{opPut("x", "6")}}),
		},
		Failure: []*pb.RequestOp{opGet(rangeAll)},
	}
	res, err := f.Txn(t.Context(), r)
	require.NoError(t, err)
	require.True(t, res.Succeeded)
	require.EqualValues(t, 5, res.Header.Revision)
	require.Equal(t, "1", string(res.Responses[0].GetResponsePut().PrevKv.Value))
	require.EqualValues(t, 1, res.Responses[1].GetResponseDeleteRange().Deleted)
	require.EqualValues(t, 0, res.Responses[2].GetResponseDeleteRange().Deleted)
	require.Equal(t, "a=4", formatKVs(res.Responses[3].GetResponseRange().Kvs), "a read observes earlier operations")
	require.Equal(t, "b=2", formatKVs(res.Responses[4].GetResponseRange().Kvs), "it reads an earlier revision")
	require.True(t, res.Responses[5].GetResponseTxn().Succeeded)
	require.Equal(t, "5", f.get("x"))

	res, err = f.Txn(t.Context(), r)
	require.NoError(t, err)
	require.False(t, res.Succeeded)
	require.Equal(t, "x=5 a=4", formatKVs(res.Responses[0].GetResponseRange().Kvs))
}

// As in etcd, each operation reports the revision that it observes, and a nested transaction reports none.
func TestTxn_ReportsRevisionPerOperation(t *testing.T) {
	f := newFixture(t)
	f.put("a=1")
	read, noopDelete := opGet(&pb.RangeRequest{Key: []byte("a")}), opDelete("x", "")
	res, err := f.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
		read, noopDelete, opTxn(&pb.TxnRequest{Success: []*pb.RequestOp{noopDelete, opPut("b", "1"), noopDelete}}), read,
	}})
	require.NoError(t, err)
	require.EqualValues(t, 3, res.Header.Revision)
	require.EqualValues(t, 2, res.Responses[0].GetResponseRange().Header.Revision)
	require.EqualValues(t, 2, res.Responses[1].GetResponseDeleteRange().Header.Revision)
	nestedResp := res.Responses[2].GetResponseTxn()
	require.EqualValues(t, 0, nestedResp.Header.Revision)
	require.EqualValues(t, 2, nestedResp.Responses[0].GetResponseDeleteRange().Header.Revision)
	require.EqualValues(t, 3, nestedResp.Responses[1].GetResponsePut().Header.Revision)
	require.EqualValues(t, 3, nestedResp.Responses[2].GetResponseDeleteRange().Header.Revision)
	require.EqualValues(t, 3, res.Responses[3].GetResponseRange().Header.Revision)

	res, err = f.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{noopDelete}})
	require.NoError(t, err)
	require.EqualValues(t, 3, res.Responses[0].GetResponseDeleteRange().Header.Revision, "nothing has changed")
}

func TestTxn_Validation(t *testing.T) {
	f := newFixture(t)
	ops := func(n int) (out []*pb.RequestOp) {
		for i := range n {
			out = append(out, opPut(fmt.Sprint("key", i), ""))
		}
		return out
	}
	nested := func(then, other []*pb.RequestOp) *pb.RequestOp {
		return opTxn(&pb.TxnRequest{Success: then, Failure: other})
	}
	for name, c := range map[string]struct {
		success []*pb.RequestOp
		err     error // nil if accepted
	}{
		"128 operations":                     {ops(128), nil},
		"129 operations":                     {ops(129), rpctypes.ErrGRPCTooManyOps},
		"128 including enclosing operations": {[]*pb.RequestOp{nested(ops(127), nil)}, nil},
		"129 including enclosing operations": {[]*pb.RequestOp{nested(ops(128), nil)}, rpctypes.ErrGRPCTooManyOps},
		"a key put twice":                    {[]*pb.RequestOp{opPut("a", "1"), opPut("a", "2")}, rpctypes.ErrGRPCDuplicateKey},
		"a key put and deleted":              {[]*pb.RequestOp{opPut("b", "1"), opDelete("a", "c")}, rpctypes.ErrGRPCDuplicateKey},
		"a key deleted and put":              {[]*pb.RequestOp{opDelete("b", ""), opPut("b", "1")}, rpctypes.ErrGRPCDuplicateKey},
		"a key put twice, once nested": {
			[]*pb.RequestOp{opPut("a", "1"), nested(nil, []*pb.RequestOp{opPut("a", "2")})}, rpctypes.ErrGRPCDuplicateKey,
		},
		"a key put in either branch": {[]*pb.RequestOp{nested([]*pb.RequestOp{opPut("a", "1")}, []*pb.RequestOp{opPut("a", "2")})}, nil},
		"a key put, then deleted": {
			[]*pb.RequestOp{nested([]*pb.RequestOp{opPut("a", "1")}, nil), nested([]*pb.RequestOp{opDelete("a", "")}, nil)},
			nil,
		},
		"a key deleted, then put": {
			[]*pb.RequestOp{nested([]*pb.RequestOp{opDelete("a", "")}, nil), nested([]*pb.RequestOp{opPut("a", "1")}, nil)},
			rpctypes.ErrGRPCDuplicateKey,
		},
		"a key put within an open-ended delete": {[]*pb.RequestOp{opPut("a", "1"), opDelete("a", "\x00")}, nil},
		"a key deleted twice":                   {[]*pb.RequestOp{opDelete("a", ""), opDelete("a", "c")}, nil},
		"no key":                                {[]*pb.RequestOp{opPut("", "1")}, rpctypes.ErrGRPCEmptyKey},
		"unknown sort target":                   {[]*pb.RequestOp{opGet(&pb.RangeRequest{Key: []byte("a"), SortTarget: 9})}, rpctypes.ErrGRPCInvalidSortOption},
		"future revision": {
			[]*pb.RequestOp{opPut("never", "1"), opGet(&pb.RangeRequest{Key: []byte("a"), Revision: 999})},
			rpctypes.ErrGRPCFutureRev,
		},
		"future revision in untaken branch": {[]*pb.RequestOp{nested(nil, []*pb.RequestOp{opGet(&pb.RangeRequest{Key: []byte("a"), Revision: 999})})}, nil},
		"empty key and duplicate key": {
			[]*pb.RequestOp{nested([]*pb.RequestOp{opPut("a", "1"), opPut("a", "2")}, nil), opPut("", "1")},
			rpctypes.ErrGRPCEmptyKey,
		},
		"empty operation": {
			[]*pb.RequestOp{{}},
			invalidArgument("empty transaction operation: must be a range, put, delete or transaction"),
		},
	} {
		_, err := f.Txn(t.Context(), &pb.TxnRequest{Success: c.success})
		if c.err == nil {
			require.NoError(t, err, name)
			continue
		}
		require.EqualError(t, err, c.err.Error(), name)
	}
	require.Empty(t, f.get("never"))
}

// FuzzTransaction translates arbitrary transactions. Package kv must accept the result, unless it exceeds kv's own
// limits.
func FuzzTransaction(f *testing.F) {
	for _, r := range []*pb.TxnRequest{
		{Success: []*pb.RequestOp{opPut("a", "1"), opDelete("b", "c"), opGet(&pb.RangeRequest{Key: []byte("a"), Revision: 1})}},
		{Success: []*pb.RequestOp{opGet(&pb.RangeRequest{Key: []byte("a")})}},
		{Compare: []*pb.Compare{{Key: []byte("a")}}, Failure: []*pb.RequestOp{opTxn(&pb.TxnRequest{Success: []*pb.RequestOp{opPut("a", "1")}})}},
	} {
		b, err := proto.Marshal(r)
		require.NoError(f, err)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		r := new(pb.TxnRequest)
		if proto.Unmarshal(b, r) != nil {
			return
		}
		txn, _, err := translateTxn(r)
		if err != nil {
			return
		}
		if err := txn.Check(); err != nil {
			require.Contains(t, []problem.Code{problem.BadRequest, problem.TooLarge}, problem.CodeOf(err))
			return
		}
		for _, o := range []kv.Outcome{{Succeeded: true}, {}} {
			responder := txnResponder{
				read: func(*pb.RangeRequest) *pb.RangeResponse { return nil },
				sort: func(*pb.RangeRequest, []*mvccpb.KeyValue) {},
			}
			require.NotNil(t, responder.txn(r, &o))
		}
	})
}

// A transaction's historical reads share its result size limit. If they exceed it, nothing is written.
func TestTxn_BoundsHistoricalReads(t *testing.T) {
	f := newFixture(t)
	f.put("a=" + strings.Repeat("v", 1<<20-1))
	revision := f.put("a=1")
	for reads, want := range map[int]string{8: "", 9: rpctypes.ErrGRPCRequestTooLarge.Error()} {
		r := &pb.TxnRequest{Success: []*pb.RequestOp{opPut(fmt.Sprint("written", reads), "1")}}
		for range reads {
			r.Success = append(r.Success, opGet(&pb.RangeRequest{Key: []byte("a"), Revision: revision - 1}))
		}
		_, err := f.Txn(t.Context(), r, grpc.MaxCallRecvMsgSize(16<<20))
		if want == "" {
			require.NoError(t, err)
			continue
		}
		require.EqualError(t, err, want)
		require.Empty(t, f.get(fmt.Sprint("written", reads)))
	}
}
