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
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/rpc"
)

// withMonitor is like [withFixture], but the API forwards requests to another process. Received pages are charged to the
// same account as the responses built from them.
func withMonitor(t *testing.T, f func(*testing.T, *fixture)) {
	withWrappedMonitor(t, func(s kv.Service) kv.Service { return s }, f)
}

// withWrappedMonitor is like [withMonitor], but wraps the primary's service with wrap.
func withWrappedMonitor(t *testing.T, wrap func(kv.Service) kv.Service, f func(*testing.T, *fixture)) {
	withFixture(t, func(t *testing.T, s *fixture) {
		n := memnet.New(1)
		ln, err := n.Host("10.0.0.2").Listen(t.Context(), testRoute().Primary.Address)
		require.NoError(t, err)
		checkServing := func(context.Context, protocol.MapID, bool) error { return nil }
		calls := rpc.NewServer(rpc.Services{Local: wrap(s.data), Any: s.data, CheckServing: checkServing}, nil, zerolog.Nop())
		primary := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
		client := routing.New(routing.Options{
			Route: func() (routing.Route, <-chan struct{}) { return *testRoute(), nil },
			Dial:  n.Host("10.0.0.1").Dial, Ledger: s.api.opts.Ledger,
		})
		s.api.opts.Service = client
		var running sync.WaitGroup
		running.Go(func() { _ = primary.Serve(ln) })
		running.Go(func() { _ = client.Run(t.Context()) })
		t.Cleanup(func() {
			_ = primary.Close()
			_ = calls.Shutdown(t.Context())
			running.Wait()
			n.Close()
		})
		f(t, s)
	})
}

// watchFilled opens a stream with the given number of watches on [filledRange]. The stream times out after a minute.
func (f *fixture) watchFilled(watches int, fragments bool) watchClient {
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Minute)
	f.t.Cleanup(cancel)
	raw, err := f.Watch(ctx)
	require.NoError(f.t, err)
	w := watchClient{f.t, raw}
	for range watches {
		w.create(&pb.WatchCreateRequest{Key: filledRange().Key, RangeEnd: filledRange().RangeEnd, Fragment: fragments})
		w.next()
	}
	return w
}

// limitFreeMemory charges the account of [testCaller] until only bytes remain for large requests.
func (f *fixture) limitFreeMemory(bytes int64) (release func()) {
	synctest.Wait()
	return f.occupy(f.account(testCaller).ForBulk(), quota.Bytes, bytes)
}

// Although their pages exhaust the quota, every watch receives the revision in a single message.
func TestForwardedWatch_PagesDoNotDeadlock(t *testing.T) {
	for keys, size := range map[int]int{1: 100 << 10, 4: 40 << 10} {
		withMonitor(t, func(t *testing.T, f *fixture) {
			const watches = 12
			w := f.watchFilled(watches, false)
			f.limitFreeMemory(800 << 10)
			release := f.limitFreeMemory(0)
			f.fill(keys, size)
			time.Sleep(time.Second) // All watches now wait for their first page.
			release()
			for range watches {
				r, err := w.Recv()
				require.NoError(t, err)
				require.Len(t, r.Events, keys)
			}
		})
	}
}

// lazyService reports progress only when a watcher's quiet time has elapsed, like a replica with many watchers. It
// counts the calls of Next.
type lazyService struct {
	kv.Service
	polls atomic.Int32
}

func (l *lazyService) Watch(ctx context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
	w, err := l.Service.Watch(ctx, r)
	return lazyWatcher{w, l}, err
}

type lazyWatcher struct {
	kv.Watcher
	service *lazyService
}

func (w lazyWatcher) Next(ctx context.Context, idleTimeout time.Duration) (kv.Event, error) {
	w.service.polls.Add(1)
	for deadline := time.Now().Add(idleTimeout); ; {
		e, err := w.Watcher.Next(ctx, time.Until(deadline))
		if err != nil || len(e.Entries) > 0 || !time.Now().Before(deadline) {
			return e, err
		}
	}
}

// While other keys change, a watch through a monitor does no work at the primary. A progress request and a progress
// notification still report the current revision.
func TestIdleWatch_ReportsProgressOnDemand(t *testing.T) {
	primary := new(lazyService)
	wrap := func(s kv.Service) kv.Service {
		primary.Service = s
		return primary
	}
	withWrappedMonitor(t, wrap, func(t *testing.T, f *fixture) {
		write := func(seconds int) {
			for range seconds {
				_, err := f.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "other"}}})
				require.NoError(t, err)
				time.Sleep(time.Second)
			}
		}
		w := f.watch()
		w.create(watchKey("a"))
		require.Equal(t, "0@1 created", w.next())
		synctest.Wait()
		before := primary.polls.Load()
		write(20)
		require.Equal(t, before, primary.polls.Load())

		start := time.Now()
		w.progress()
		require.Equal(t, "-1@21", w.next())
		require.Less(t, time.Since(start), time.Second)

		r := watchKey("b")
		r.ProgressNotify = true
		w.create(r)
		require.Equal(t, "1@21 created", w.next())
		write(3)
		require.Equal(t, "1@24", w.next())
	})
}
