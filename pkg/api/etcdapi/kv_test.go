package etcdapi

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// formatKVs formats entries as "a=1 b=2".
func formatKVs(kvs []*mvccpb.KeyValue) string {
	var out []string
	for _, e := range kvs {
		out = append(out, string(e.Key)+"="+string(e.Value))
	}
	return strings.Join(out, " ")
}

func TestRange(t *testing.T) {
	f := newFixture(t)
	f.put("a=3 b=2 c=1 d=4 b=5") // revisions 2 to 6
	all := func(r *pb.RangeRequest) *pb.RangeRequest {
		r.Key, r.RangeEnd = []byte("a"), []byte("z")
		return r
	}
	for name, c := range map[string]struct {
		request *pb.RangeRequest
		found   string
		more    bool
		count   int64
	}{
		"one key":             {&pb.RangeRequest{Key: []byte("a")}, "a=3", false, 1},
		"no key":              {&pb.RangeRequest{Key: []byte("x")}, "", false, 0},
		"all keys":            {&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, "a=3 b=5 c=1 d=4", false, 4},
		"a range":             {&pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte("d")}, "b=5 c=1", false, 2},
		"inverted range":      {&pb.RangeRequest{Key: []byte("d"), RangeEnd: []byte("b")}, "", false, 0},
		"a limit":             {all(&pb.RangeRequest{Limit: 2}), "a=3 b=5", true, 4},
		"limit equals count":  {all(&pb.RangeRequest{Limit: 4}), "a=3 b=5 c=1 d=4", false, 4},
		"count only":          {all(&pb.RangeRequest{CountOnly: true}), "", false, 4},
		"keys only":           {all(&pb.RangeRequest{KeysOnly: true}), "a= b= c= d=", false, 4},
		"past revision":       {all(&pb.RangeRequest{Revision: 4}), "a=3 b=2 c=1", false, 3},
		"descending":          {all(&pb.RangeRequest{SortOrder: pb.RangeRequest_DESCEND, Limit: 3}), "d=4 c=1 b=5", true, 4},
		"by value":            {all(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE}), "c=1 a=3 d=4 b=5", false, 4},
		"by value, keys only": {all(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE, KeysOnly: true}), "c= a= d= b=", false, 4},
		"by value, no order":  {all(&pb.RangeRequest{SortTarget: pb.RangeRequest_VALUE, Limit: 1}), "a=3", true, 4}, // only a and b are sorted
		"a negative revision": {all(&pb.RangeRequest{MaxModRevision: -1, MinModRevision: -1}), "", false, 4},
		"by mod revision": {
			all(&pb.RangeRequest{SortTarget: pb.RangeRequest_MOD, SortOrder: pb.RangeRequest_DESCEND, Limit: 1}), "b=5",
			true, 4,
		},
		"by create revision": {all(&pb.RangeRequest{SortTarget: pb.RangeRequest_CREATE}), "a=3 b=5 c=1 d=4", false, 4},
		"by version": {
			all(&pb.RangeRequest{SortTarget: pb.RangeRequest_VERSION, SortOrder: pb.RangeRequest_DESCEND, Limit: 1}),
			"b=5", true, 4,
		},
		"min mod revision":      {all(&pb.RangeRequest{MinModRevision: 5}), "b=5 d=4", false, 4},
		"max mod revision":      {all(&pb.RangeRequest{MaxModRevision: 4, Limit: 1}), "a=3", true, 4},
		"create revision range": {all(&pb.RangeRequest{MinCreateRevision: 3, MaxCreateRevision: 4}), "b=5 c=1", false, 4},
		"latest created up to a revision": {
			all(&pb.RangeRequest{
				MaxCreateRevision: 4, SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_DESCEND, Limit: 1,
			}),
			"c=1", true, 4,
		},
	} {
		res, err := f.Range(t.Context(), c.request)
		require.NoError(t, err, name)
		require.Equal(t, c.found, formatKVs(res.Kvs), name)
		require.Equal(t, []any{c.more, c.count}, []any{res.More, res.Count}, name)
		require.EqualValues(t, 6, res.Header.Revision, name)

		stream, err := f.RangeStream(t.Context(), c.request)
		require.NoError(t, err, name)
		var kvs []*mvccpb.KeyValue
		var last *pb.RangeResponse
		for r, err := stream.Recv(); err == nil; r, err = stream.Recv() {
			last = r.RangeResponse
			kvs = append(kvs, last.Kvs...)
		}
		require.Equal(t, c.found, formatKVs(kvs), name)
		require.Equal(t, []any{c.more, c.count}, []any{last.More, last.Count}, name)
	}
	res, err := f.Range(t.Context(), &pb.RangeRequest{Key: []byte("b")})
	require.NoError(t, err)
	require.Equal(t, []int64{3, 6, 2}, []int64{res.Kvs[0].CreateRevision, res.Kvs[0].ModRevision, res.Kvs[0].Version})
	require.Equal(t, []uint64{hashID("c1"), hashID("10.0.0.1:80"), 7}, []uint64{res.Header.ClusterId, res.Header.MemberId, res.Header.RaftTerm})
}

func TestRange_RejectsInvalidRequests(t *testing.T) {
	f := newFixture(t)
	f.put("a=1 a=2 a=3")
	_, err := f.Compact(t.Context(), &pb.CompactionRequest{Revision: 3})
	require.NoError(t, err)
	for _, c := range []struct {
		request *pb.RangeRequest
		err     error
	}{
		{&pb.RangeRequest{}, rpctypes.ErrGRPCEmptyKey},
		{&pb.RangeRequest{Key: []byte("a"), Revision: 2}, rpctypes.ErrGRPCCompacted},
		{&pb.RangeRequest{Key: []byte("a"), Revision: 5}, rpctypes.ErrGRPCFutureRev},
		{&pb.RangeRequest{Key: []byte("a"), SortOrder: 3}, rpctypes.ErrGRPCInvalidSortOption},
	} {
		_, err := f.Range(t.Context(), c.request)
		require.Equal(t, c.err.Error(), err.Error())
	}
	_, err = f.Compact(t.Context(), &pb.CompactionRequest{Revision: 3})
	require.Equal(t, rpctypes.ErrGRPCCompacted.Error(), err.Error())
}

func TestPutAndDelete(t *testing.T) {
	f := newFixture(t)
	put := func(r *pb.PutRequest) (*pb.PutResponse, error) {
		r.Key = []byte("a")
		return f.Put(t.Context(), r)
	}
	rejected := func(want error, r *pb.PutRequest) {
		t.Helper()
		_, err := put(r)
		require.Equal(t, want.Error(), err.Error())
	}
	rejected(rpctypes.ErrGRPCKeyNotFound, &pb.PutRequest{IgnoreValue: true})
	rejected(rpctypes.ErrGRPCLeaseNotFound, &pb.PutRequest{Lease: 5})
	rejected(rpctypes.ErrGRPCLeaseNotFound, &pb.PutRequest{Lease: -5})
	rejected(rpctypes.ErrGRPCValueProvided, &pb.PutRequest{IgnoreValue: true, Value: []byte("1")})
	rejected(rpctypes.ErrGRPCLeaseProvided, &pb.PutRequest{IgnoreLease: true, Lease: 1})
	lease, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 10})
	require.NoError(t, err)
	_, err = put(&pb.PutRequest{Value: []byte("1")})
	require.NoError(t, err)
	res, err := put(&pb.PutRequest{IgnoreValue: true, Lease: lease.ID, PrevKv: true})
	require.NoError(t, err)
	require.Equal(t, "a=1", formatKVs([]*mvccpb.KeyValue{res.PrevKv}))
	res, err = put(&pb.PutRequest{IgnoreLease: true, Value: []byte("2"), PrevKv: true})
	require.NoError(t, err)
	require.Equal(t, lease.ID, res.PrevKv.Lease)
	f.put("b=3 c=4")
	deleted, err := f.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("c"), PrevKv: true})
	require.NoError(t, err)
	require.Equal(t, "a=2 b=3", formatKVs(deleted.PrevKvs))
	require.EqualValues(t, 2, deleted.Deleted)
	_, err = f.DeleteRange(t.Context(), &pb.DeleteRangeRequest{})
	require.Equal(t, rpctypes.ErrGRPCEmptyKey.Error(), err.Error())
}

// Clients match on error messages.
func TestErrors_MapToEtcdErrors(t *testing.T) {
	f := newFixture(t)
	for code, want := range map[problem.Code]codes.Code{
		problem.NoPrimary: codes.Unavailable, problem.OutcomeUnknown: codes.Unavailable, problem.OutOfMemory: codes.ResourceExhausted,
		problem.Overloaded: codes.ResourceExhausted, problem.Forbidden: codes.PermissionDenied, problem.NotUpdatable: codes.PermissionDenied,
		problem.BadRequest: codes.InvalidArgument, "": codes.Unknown,
	} {
		f.data.Fail = func(*kv.Txn) error { return problem.Errorf(code, "the reason") }
		_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
		require.Equal(t, want, status.Code(err), code)
		if etcdErrors[code] == nil {
			require.Equal(t, "the reason", status.Convert(err).Message(), code)
		} else {
			require.Equal(t, etcdErrors[code].Error(), err.Error())
		}
	}
	for code := range etcdErrors {
		require.Contains(t, problem.Codes(), code)
	}
	f.data.Fail = func(*kv.Txn) error { return problem.Errorf(problem.BadRequest, "%s", strings.Repeat("\x00", 1<<20)) }
	_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	require.Less(t, 3*len(status.Convert(err).Message()), 8<<10, "must fit every client's header limit")
}

func TestKV_LargeRequestsAndResponses(t *testing.T) {
	f := newFixture(t)
	large := make([]byte, kv.MaxValue)
	for _, key := range []string{"a", "b", "c"} {
		_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: large})
		require.NoError(t, err)
	}
	res, err := f.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	require.NoError(t, err)
	require.Len(t, res.Kvs, 2)
	_, err = f.Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Value: append(large, 0)})
	require.Equal(t, rpctypes.ErrGRPCRequestTooLarge.Error(), err.Error())
}

// consistencyRecorder records the consistency level of each read.
type consistencyRecorder struct {
	kv.Service
	levels []kv.Consistency
}

func (c *consistencyRecorder) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c.levels = append(c.levels, r.Consistency)
	return c.Service.Range(ctx, r)
}

func TestRange_SerializableUsesRecentConsistency(t *testing.T) {
	f := newFixture(t)
	l := &consistencyRecorder{Service: f.data}
	f.api.opts.Service = l
	for _, serializable := range []bool{true, false} {
		_, err := f.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), Serializable: serializable})
		require.NoError(t, err)
	}
	require.Equal(t, []kv.Consistency{kv.Recent, kv.Linearizable}, l.levels)
}
