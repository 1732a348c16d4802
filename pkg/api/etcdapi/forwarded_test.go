package etcdapi

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/rpc"
)

// forward moves the map to another process, as seen from a monitor. Package rpc then charges received pages to the same
// account as the API's responses. That account is left with free bytes of quota.
func (f *fixture) forward(free int64) {
	n := memnet.New(1)
	ln, err := n.Host("10.0.0.2").Listen(f.t.Context(), testRoute().Primary.Address)
	require.NoError(f.t, err)
	checkServing := func(context.Context, protocol.MapID, bool) error { return nil }
	calls := rpc.NewServer(rpc.Services{Local: f.data, CheckServing: checkServing}, nil, zerolog.Nop())
	srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
	client := routing.New(routing.Options{
		Route:  func() (routing.Route, <-chan struct{}) { return *testRoute(), nil },
		Dial:   n.Host("monitor").Dial,
		Ledger: f.api.opts.Ledger,
	})
	var running sync.WaitGroup
	running.Go(func() { _ = srv.Serve(ln) })
	running.Go(func() { _ = client.Run(f.t.Context()) })
	f.t.Cleanup(func() {
		calls.Close()
		_ = srv.Close()
		running.Wait()
		n.Close()
	})
	f.api.opts.Service = client
	f.occupy(f.account(testCaller), quota.Bytes, free)
}

// testConcurrentWatches delivers one revision with the given number of keys to many watches, which together exceed the
// account's quota.
func testConcurrentWatches(t *testing.T, watches, keys, valueSize int) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.forward(2 << 20)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		all, err := f.Watch(ctx)
		require.NoError(t, err)
		w := watchClient{t, all}
		for range watches {
			w.create(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})
			require.Contains(t, w.next(), "created")
		}
		synctest.Wait()
		f.fill(keys, valueSize)
		for left := watches * keys; left > 0; {
			r, err := w.Recv()
			require.NoError(t, err, "%d events are missing", left)
			left -= len(r.Events)
		}
	})
}

func TestForwardedWatch_LargeValueDoesNotDeadlock(t *testing.T) {
	testConcurrentWatches(t, 30, 1, 100<<10)
}

func TestForwardedWatch_LargeRevisionDoesNotDeadlock(t *testing.T) {
	testConcurrentWatches(t, 20, 3, 70<<10)
}

func TestForwardedRead_LargeValueDoesNotDeadlock(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.fill(1, 100<<10)
		f.forward(850 << 10)
		start := time.Now()
		var all sync.WaitGroup
		for range 30 {
			all.Go(func() {
				_, err := f.Range(t.Context(), filledRange())
				require.NoError(t, err)
			})
		}
		all.Wait()
		require.Less(t, time.Since(start), time.Second)
	})
}

// resultCounter counts the transactions that have returned.
type resultCounter struct {
	kv.Service
	returned atomic.Int64
}

func (c *resultCounter) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	defer c.returned.Add(1)
	return c.Service.Txn(ctx, t)
}

// A client does not read the large results of its small writes. Each waiting call holds a copy of the value.
func TestForwardedWrite_BoundsWaitingResults(t *testing.T) {
	const writes, valueSize, share = 40, 120 << 10, 1 << 20
	synctest.Test(t, func(t *testing.T) {
		pool := quota.Amounts{quota.Calls: 200, quota.Bytes: 2 * share, quota.Receives: 16}
		f := newFixtureWithLedger(t, access.Peer{}, nil, quota.NewLedger(quota.Limits{Clients: pool}, access.CallerFromContext))
		f.api.opts.Name = "monitor"
		f.fill(1, valueSize)
		f.forward(share)
		results := &resultCounter{Service: f.api.opts.Service}
		f.api.opts.Service = results
		c := f.client(access.Peer{})
		c.closeWindows()
		for i := range writes {
			c.call(i, pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte("k0"), IgnoreValue: true, PrevKv: true})
			synctest.Wait()
		}
		finished := writes - f.used(quota.Calls)
		waiting := int(results.returned.Load()) - finished
		require.Positive(t, waiting)
		require.Less(t, waiting*valueSize, share)
		require.NoError(t, c.Close())
	})
}
