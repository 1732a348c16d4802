package etcdapi

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"understudy.example/pkg/sys/quota"
)

// TestDocumentedLimits checks each per-request limit in pkg/api/etcdapi/README.md: the largest accepted request, the smallest
// rejected one, and the error message. The numbers are copied from the document.
func TestDocumentedLimits(t *testing.T) {
	reads := func(n int) (ops []*pb.RequestOp) {
		for range n {
			ops = append(ops, opGet(&pb.RangeRequest{Key: []byte("a")}))
		}
		return ops
	}
	// Eight nested transactions with 992 operations in total, plus more.
	wide := func(more int) *pb.TxnRequest {
		t := &pb.TxnRequest{}
		for range 8 {
			t.Success = append(t.Success, opTxn(&pb.TxnRequest{Success: reads(120), Failure: reads(4)}))
		}
		t.Failure = reads(more)
		return t
	}
	deep := func(levels int) *pb.TxnRequest {
		t := &pb.TxnRequest{Success: reads(1)}
		for range levels - 1 {
			t = &pb.TxnRequest{Success: []*pb.RequestOp{opTxn(t)}}
		}
		return t
	}
	conditions := func(n int) *pb.TxnRequest {
		t := &pb.TxnRequest{Compare: compares(n - 9_996)}
		for range 2 { // Each has 4,998 conditions.
			inner := &pb.TxnRequest{}
			for range 51 {
				inner.Success = append(inner.Success, opTxn(&pb.TxnRequest{Compare: compares(49)}))
			}
			inner.Failure = inner.Success
			t.Success = append(t.Success, opTxn(inner))
		}
		return t
	}
	f := newFixture(t)
	f.api.opts.Ledger = ledgerFor(256 << 20)
	put := func(key, value int) error {
		_, err := f.Put(t.Context(), &pb.PutRequest{Key: make([]byte, key), Value: make([]byte, value)})
		return err
	}
	txn := func(r *pb.TxnRequest) error {
		_, err := f.Txn(t.Context(), r)
		return err
	}
	for name, c := range map[string]struct {
		send    func(n int) error
		limit   int
		wantErr string
	}{
		"a key has up to 8,192 bytes": {func(n int) error { return put(n, 1) }, 8192, "request is too large"},
		"a value up to 1.5 MiB":       {func(n int) error { return put(1, n) }, 3 << 19, "request is too large"},
		"a branch up to 128 operations": {
			func(n int) error { return txn(&pb.TxnRequest{Success: reads(n)}) }, 128, "too many operations in txn request",
		},
		"a transaction up to 128 conditions": {
			func(n int) error { return txn(&pb.TxnRequest{Compare: compares(n)}) }, 128,
			"too many operations in txn request",
		},
		"a transaction up to 1,000 operations":   {func(n int) error { return txn(wide(n - 1000)) }, 1000, "too many operations in txn request"},
		"up to 10,000 conditions in all":         {func(n int) error { return txn(conditions(n)) }, 10_000, "too many operations in txn request"},
		"transactions are nested up to 8 levels": {func(n int) error { return txn(deep(n)) }, 8, "transactions nested more than 8 levels deep"},
	} {
		t.Run(name, func(t *testing.T) {
			require.NoError(t, c.send(c.limit))
			require.ErrorContains(t, c.send(c.limit+1), c.wantErr)
		})
	}
}

func compares(n int) (all []*pb.Compare) {
	for range n {
		all = append(all, &pb.Compare{Key: []byte(strings.Repeat("k", 3)), Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{}})
	}
	return all
}

// Some clients open one stream per watch on a single connection.
func TestConnection_SupportsManyStreams(t *testing.T) {
	f := newFixture(t)
	const streams = 2_600
	for range streams {
		f.watch().create(watchKey("a"))
	}
	require.Eventually(t, func() bool { return f.used(quota.Watches) == streams }, 20*time.Second, time.Millisecond)
	f.put("b=1")
}

// At the limit, a call fails instead of waiting for other calls to finish.
func TestQuota_RejectsExcessCallsAndWatches(t *testing.T) {
	f := newFixture(t)
	release := f.occupy(f.account(testCaller), quota.Calls, 1)
	f.put("a=1")
	release()
	f.awaitUsed(quota.Calls, 0)
	release = f.occupy(f.account(testCaller), quota.Calls, 0)
	_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	require.EqualError(t, err, rpctypes.ErrGRPCRequestTooManyRequests.Error())
	_, err = f.watch().Recv()
	require.EqualError(t, err, errBusy.Error(), "after etcd's error, clients would not resume their watches")
	release()

	release = f.occupy(f.account(testCaller), quota.Watches, 1)
	w := f.watch()
	w.create(watchKey("a"))
	require.Equal(t, "0@2 created", w.next())
	w.create(watchKey("a"))
	res, err := w.Recv()
	require.NoError(t, err)
	require.True(t, res.Canceled)
	require.Equal(t, rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests), res.CancelReason)
	release()
	w.create(watchKey("a"))
	require.Equal(t, "1@2 created", w.next(), "a rejected watch does not consume an ID")
}
