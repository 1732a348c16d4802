package etcdapi

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// watchClient is the client side of a watch stream.
type watchClient struct {
	t *testing.T
	grpc.BidiStreamingClient[pb.WatchRequest, pb.WatchResponse]
}

func (f *fixture) watch() watchClient {
	f.t.Helper()
	w, err := f.Watch(f.t.Context())
	require.NoError(f.t, err)
	return watchClient{f.t, w}
}

func (c watchClient) create(r *pb.WatchCreateRequest) {
	c.t.Helper()
	require.NoError(c.t, c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}))
}

func (c watchClient) cancel(id int64) {
	c.t.Helper()
	require.NoError(c.t, c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}}))
}

func (c watchClient) progress() {
	c.t.Helper()
	require.NoError(c.t, c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}))
}

// next receives a message and formats it like "0@5 put a=1 was b=2; delete c".
func (c watchClient) next() string {
	c.t.Helper()
	r, err := c.Recv()
	require.NoError(c.t, err)
	var events []string
	for _, e := range r.Events {
		text := "put " + formatKVs([]*mvccpb.KeyValue{e.Kv})
		if e.Type == mvccpb.Event_DELETE {
			text = "delete " + string(e.Kv.Key)
		}
		if e.PrevKv != nil {
			text += " was " + string(e.PrevKv.Value)
		}
		events = append(events, text)
	}
	out := fmt.Sprintf("%d@%d", r.WatchId, r.Header.Revision)
	for text, set := range map[string]bool{" created": r.Created, " canceled": r.Canceled, " fragment": r.Fragment} {
		if set {
			out += text
		}
	}
	if r.CompactRevision != 0 {
		out += fmt.Sprint(" compacted ", r.CompactRevision)
	}
	return strings.TrimSpace(out + " " + strings.Join(events, "; "))
}

func watchKey(text string) *pb.WatchCreateRequest { return &pb.WatchCreateRequest{Key: []byte(text)} }

func TestWatch_DeliversEvents(t *testing.T) {
	f := newFixture(t)
	f.put("a=1 a=2 b=3")
	w := f.watch()
	w.create(watchKey("a"))
	require.Equal(t, "0@4 created", w.next())
	f.put("a=4")
	require.Equal(t, "0@5 put a=4", w.next())

	w.create(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: 3, PrevKv: true, WatchId: 9})
	require.Equal(t, "9@5 created", w.next())
	require.Equal(t, "9@3 put a=2 was 1", w.next())
	require.Equal(t, "9@4 put b=3", w.next())
	require.Equal(t, "9@5 put a=4 was 2", w.next())

	w.cancel(0)
	require.Equal(t, "0@5 canceled", w.next())
	w.cancel(77) // etcd does not respond to this
	_, err := f.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{opDelete("a", "c"), opPut("d", "5")}})
	require.NoError(t, err)
	require.Equal(t, "9@6 delete a was 4; delete b was 3; put d=5", w.next())
	require.NoError(t, w.CloseSend())
	f.put("d=6")
	require.Equal(t, "9@7 put d=6 was 5", w.next(), "events continue after CloseSend, as in etcd")
}

func TestWatch_Filters(t *testing.T) {
	f := newFixture(t)
	w := f.watch()
	for i, f := range []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE} {
		r := watchKey("a")
		r.Filters = []pb.WatchCreateRequest_FilterType{f}
		w.create(r)
		require.Equal(t, fmt.Sprint(i, "@1 created"), w.next())
	}
	r := watchKey("a")
	r.StartRevision = 4 // a future revision
	w.create(r)
	require.Equal(t, "2@1 created", w.next())
	f.put("a=1")
	require.Equal(t, "1@2 put a=1", w.next())
	_, err := f.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a")})
	require.NoError(t, err)
	require.Equal(t, "0@3 delete a", w.next())
	f.put("a=2")
	require.ElementsMatch(t, []string{"1@4 put a=2", "2@4 put a=2"}, []string{w.next(), w.next()})
}

func TestWatch_RejectsInvalidRequests(t *testing.T) {
	f := newFixture(t)
	f.put("a=1 a=2 a=3 a=4")
	_, err := f.Compact(t.Context(), &pb.CompactionRequest{Revision: 4})
	require.NoError(t, err)
	w := f.watch()
	r := watchKey("a")
	r.StartRevision = 3
	w.create(r)
	require.Equal(t, "0@5 created", w.next())
	require.Equal(t, "0@5 canceled compacted 4", w.next())
	r.StartRevision = 4
	w.create(r)
	require.Equal(t, "1@5 created", w.next())
	require.Equal(t, "1@4 put a=3", w.next())
	require.Equal(t, "1@5 put a=4", w.next())

	used, negative, none := watchKey("a"), watchKey("a"), watchKey("b")
	used.WatchId, used.StartRevision, negative.StartRevision, none.RangeEnd = 1, 3, -5, []byte("b")
	for _, r := range []*pb.WatchCreateRequest{used, negative, none, watchKey(strings.Repeat("k", 8193))} {
		w.create(r)
		res, err := w.Recv()
		require.NoError(t, err)
		require.Equal(t, []any{int64(-1), true, true}, []any{res.WatchId, res.Created, res.Canceled})
		require.NotEmpty(t, res.CancelReason)
	}
	w.create(watchKey("a"))
	require.Equal(t, "2@5 created", w.next(), "a rejected watch does not consume an ID")
}

// The previous value is the one before the transaction, even if the transaction puts the key before deleting it.
func TestWatch_PrevKVOfPutThenDelete(t *testing.T) {
	f := newFixture(t)
	f.put("a=1")
	w := f.watch()
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("c"), PrevKv: true})
	require.Equal(t, "0@2 created", w.next())
	_, err := f.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
		opTxn(&pb.TxnRequest{Success: []*pb.RequestOp{opPut("a", "2"), opPut("b", "2")}}),
		opTxn(&pb.TxnRequest{Success: []*pb.RequestOp{opDelete("a", "c")}}),
	}})
	require.NoError(t, err)
	require.Equal(t, "0@3 put a=2 was 1; put b=2; delete a was 1; delete b", w.next())
}

// A progress response at revision r follows all events up to r and precedes all later ones.
func TestWatch_ProgressIsOrderedWithEvents(t *testing.T) {
	f := newFixture(t)
	w := f.watch()
	w.progress()
	require.Equal(t, "-1@1", w.next())
	const watches = 10
	for i := range watches {
		w.create(watchKey(fmt.Sprint("key", i)))
		w.next()
	}
	done := make(chan int64)
	go func() {
		latest := int64(0)
		for range 100 {
			for i := range watches {
				_, _ = f.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint("key", i)}}})
				latest++
			}
		}
		done <- latest + 1
	}()
	seen, latest := map[int64]bool{1: true}, int64(0)
	for responses := 0; latest == 0 || len(seen) < int(latest); {
		if responses == 0 {
			w.progress()
			responses++
		}
		r, err := w.Recv()
		require.NoError(t, err)
		if r.WatchId == noWatch {
			responses--
			require.Len(t, seen, int(r.Header.Revision), "every revision up to this one, and no other, was sent")
		} else {
			seen[r.Header.Revision] = true
		}
		select {
		case latest = <-done:
		default:
		}
	}
}

func TestWatch_FragmentsLargeRevision(t *testing.T) {
	f := newFixture(t)
	unfragmented, fragmented := f.watch(), f.watch()
	r := &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b")}
	unfragmented.create(r)
	unfragmented.next()
	r.Fragment = true
	fragmented.create(r)
	fragmented.next()
	var ops []kv.Op
	for i := range 5 {
		ops = append(ops, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("a", i), Value: strings.Repeat("x", 600<<10)})
	}
	_, err := f.data.Txn(t.Context(), &kv.Txn{Then: ops})
	require.NoError(t, err)
	all, err := unfragmented.Recv()
	require.NoError(t, err)
	require.Len(t, all.Events, 5)
	for i := range 5 {
		fragment, err := fragmented.Recv()
		require.NoError(t, err)
		require.Len(t, fragment.Events, 1)
		require.Equal(t, i < 4, fragment.Fragment)
	}
}

func TestWatch_EndsOnShutdown(t *testing.T) {
	f := newFixture(t)
	w := f.watch()
	w.create(watchKey("a"))
	w.next()
	go f.api.Shutdown(t.Context())
	_, err := w.Recv()
	require.EqualError(t, err, rpctypes.ErrGRPCStopped.Error())
}

func TestWatch_DisconnectsStalledReader(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		w := f.watch()
		w.create(watchKey("a"))
		require.Equal(t, "0@1 created", w.next())
		for range 5 { // more than the connection buffers
			_, err := f.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: strings.Repeat("v", 200<<10)}}})
			require.NoError(t, err)
		}
		time.Sleep(sendTimeout - time.Second)
		require.Equal(t, 1, f.used(quota.Watches))
		time.Sleep(2 * time.Second)
		require.Zero(t, f.used(quota.Watches))
	})
}

func TestWatch_ProgressNotify(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		w := f.watch()
		r := watchKey("a")
		r.ProgressNotify = true
		w.create(r)
		w.create(watchKey("b"))
		require.Equal(t, []string{"0@1 created", "1@1 created"}, []string{w.next(), w.next()})
		start := time.Now()
		for range 3 {
			require.Equal(t, "0@1", w.next())
		}
		require.InDelta(t, 3*notifyInterval, time.Since(start), float64(3*time.Second))
	})
}

// A watch can be created during an outage. If the process then stops, the client resumes on another endpoint.
func TestWatch_CreatedDuringOutage(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.api.opts.Service = kv.ErrorService{Err: problem.Errorf(problem.NoPrimary, "there is no primary now")}
		w := f.watch()
		w.create(watchKey("a"))
		time.Sleep(time.Minute)
		go f.api.Shutdown(t.Context())
		_, err := w.Recv()
		require.EqualError(t, err, rpctypes.ErrGRPCStopped.Error())
	})
}

// By default, a "no leader" error permanently terminates a watch in etcd's Go client.
func TestWatch_SurvivesOutage(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		plain := f.watch()
		requireLeader, err := f.Watch(metadata.AppendToOutgoingContext(t.Context(), rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
		require.NoError(t, err)
		for _, w := range []watchClient{plain, {t, requireLeader}} {
			w.create(watchKey("a"))
			require.Equal(t, "0@1 created", w.next())
		}
		for _, code := range []problem.Code{problem.NoPrimary, problem.Overloaded} {
			f.data.FailWatches(problem.Errorf(code, "the primary does not answer"))
			time.Sleep(time.Minute)
		}
		_, err = requireLeader.Recv()
		require.EqualError(t, err, rpctypes.ErrGRPCNoLeader.Error())
		_, err = f.Status(t.Context(), &pb.StatusRequest{})
		require.NoError(t, err)
		f.data.FailWatches(nil)
		f.put("a=1")
		require.Equal(t, "0@2 put a=1", plain.next())
	})
}

// Every watch receives a large value, even if the client's quota cannot cover all of them concurrently.
func TestWatch_FansOutLargeValue(t *testing.T) {
	f := newFixture(t)
	f.occupy(f.account(testCaller), quota.Bytes, 12<<20)
	var all []pb.Watch_WatchClient
	for range 40 {
		watch, err := f.Watch(t.Context())
		require.NoError(t, err)
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
		_, err = watch.Recv()
		require.NoError(t, err)
		all = append(all, watch)
	}
	f.put("k=" + strings.Repeat("v", kv.MaxValue))
	outcomes := make(chan error, len(all))
	for _, watch := range all {
		go func() {
			res, err := watch.Recv()
			if err == nil && len(res.Events) != 1 {
				err = errors.New("the message has no event")
			}
			outcomes <- err
		}()
	}
	for range all {
		require.NoError(t, <-outcomes)
	}
}
