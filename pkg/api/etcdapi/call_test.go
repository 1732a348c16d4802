package etcdapi

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

// fill writes the given number of keys with prefix "k" in a single revision.
func (f *fixture) fill(keys, valueSize int) {
	value, t := strings.Repeat("v", valueSize), &kv.Txn{}
	for i := range keys {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i), Value: value})
	}
	_, err := f.data.Txn(f.t.Context(), t)
	require.NoError(f.t, err)
}

func filledRange() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")} }

func TestRequest_BoundedBeforeDecoding(t *testing.T) {
	f := newFixture(t)
	deep := []byte{}
	for range 1000 {
		deep = protowire.AppendBytes([]byte{2<<3 | 2}, protowire.AppendBytes([]byte{4<<3 | 2}, deep))
	}
	for want, text := range map[string]string{
		"too many operations in txn request": strings.Repeat("\x12\x00", 500_000),
		"nested more than 8 deep":            string(deep),
		"failed to unmarshal":                strings.Repeat("\x7b", 5000) + strings.Repeat("\x7c", 5000), // groups
	} {
		r := new(pb.TxnRequest)
		r.ProtoReflect().SetUnknown([]byte(text))
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := f.Txn(t.Context(), r)
		runtime.ReadMemStats(&after)
		require.ErrorContains(t, err, want)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(10<<20))
	}
	_, err := f.Range(t.Context(), filledRange(), grpc.UseCompressor("gzip"))
	require.ErrorContains(t, err, "not installed", "a compressed request could expand without bound")
	for want, body := range map[string]string{
		"toomanyoperations": `{"success":[` + strings.Repeat("{},", maxParts) + `{}]}`,
		"recursiondepth":    strings.Repeat(`{"success":[{"request_txn":`, 1000),
	} {
		status, text := fetch(t, "POST", f.gateway()+"/v3/kv/txn", body)
		require.Equal(t, http.StatusBadRequest, status)
		require.Contains(t, text, want)
	}
}

// The concurrent reads exceed the account's quota, but none of them times out.
func TestRange_LargeReadsQueueForMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.fill(20, 50<<10)
		f.api.opts.Service = slowPages{f.data}
		f.occupy(f.account(testCaller), quota.Bytes, 3<<20)
		start := time.Now()
		var all sync.WaitGroup
		for range 6 {
			all.Go(func() {
				res, err := f.Range(t.Context(), filledRange())
				require.NoError(t, err)
				require.Len(t, res.GetKvs(), 20)
			})
		}
		all.Wait()
		require.Less(t, time.Since(start), time.Second)
	})
}

// slowPages delays each page by a millisecond and ignores the context.
type slowPages struct{ kv.Service }

func (s slowPages) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	time.Sleep(time.Millisecond)
	res, err := s.Service.Range(ctx, r)
	if err == nil {
		res.SetPageReader(r, s.Range)
	}
	return res, err
}

func TestHashKV_StopsOnCancel(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.fill(20, 50<<10)
		f.api.opts.Service = slowPages{f.data}
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(2500*time.Microsecond, cancel)
		_, err := f.HashKV(ctx, &pb.HashKVRequest{})
		require.Error(t, err)
		time.Sleep(2 * time.Millisecond)
		require.Zero(t, f.used(quota.Calls))
	})
}

// The error must not suggest that the write was not applied.
func TestPut_OutcomeUnknownIfResponseExceedsQuota(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a=" + strings.Repeat("v", 100<<10))
		synctest.Wait()
		f.occupy(f.account(testCaller), quota.Bytes, 0)
		_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Value: []byte("new"), PrevKv: true})
		require.EqualError(t, err, rpctypes.ErrGRPCTimeoutDueToLeaderFail.Error())
		require.Equal(t, "new", f.get("a"))
	})
}

func TestPut_SmallResponseBypassesQuota(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a=" + strings.Repeat("v", 3<<10))
		synctest.Wait()
		others := f.account(testCaller).Charge()
		defer others.Release()
		others.Overdraw(quota.Bytes, quota.LimitsFor(1<<40, 1024).Clients[quota.Bytes]/2-4<<10) // The request itself still fits.
		res, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Value: []byte("new"), PrevKv: true})
		require.NoError(t, err)
		require.Len(t, res.PrevKv.Value, 3<<10)
	})
}

// Events wait for memory indefinitely, and leave capacity for the client's other calls.
func TestWatch_EventsWaitForMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		w := f.watch()
		w.create(watchKey("a"))
		require.Equal(t, "0@1 created", w.next())
		release := f.occupy(f.account(testCaller), quota.Bytes, 0)
		f.put("a=1")
		time.Sleep(3 * quota.WaitTimeout)
		release()
		require.Equal(t, "0@2 put a=1", w.next())
	})
}

func TestServeConn_AdmissionRejectsCall(t *testing.T) {
	f := newFixture(t)
	conn, err := grpc.NewClient("passthrough:///app1", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			client, server := net.Pipe()
			f.api.ServeConn(access.WithPeer(ctx, access.Peer{}), server, func(ctx context.Context) error {
				require.Equal(t, testCaller, access.CallerFromContext(ctx))
				return problem.Errorf(problem.Overloaded, "too many connections")
			})
			return client, nil
		}))
	require.NoError(t, err)
	defer conn.Close()
	_, err = pb.NewKVClient(conn).Range(t.Context(), filledRange())
	require.EqualError(t, err, rpctypes.ErrGRPCRequestTooManyRequests.Error())
}

func TestTxn_LargestResponsesFitSmallMachine(t *testing.T) {
	testsize.FullOnly(t)
	for keys, size := range map[int]int{8: 1<<20 - 100, 1250: 0} {
		f := newFixture(t)
		f.api.opts.Ledger = ledgerFor(256 << 20)
		f.fill(keys, size)
		r := &pb.TxnRequest{Success: []*pb.RequestOp{opGet(filledRange())}}
		for size == 0 && len(r.Success) < maxOps {
			r.Success = append(r.Success, opGet(filledRange()))
		}
		_, err := f.Txn(t.Context(), r, grpc.MaxCallRecvMsgSize(16<<20))
		require.NoError(t, err)
		status, _ := fetch(t, "POST", f.gateway()+"/v3/kv/txn",
			`{"success":[{"request_range":{"key":"aw==","range_end":"bA=="}},`+
				`{"request_put":{"key":"YQ==","value":"`+strings.Repeat("AAAA", kv.MaxValue/3)+`"}}]}`)
		require.Equal(t, http.StatusOK, status)
	}
}
