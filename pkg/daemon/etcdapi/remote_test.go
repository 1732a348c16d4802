package etcdapi

import (
	"context"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/rpc"
)

// atAMonitor is [inBubble] for a process that asks another one for the map. The pages that it receives are charged to
// the same account as the answers that it makes of them.
func atAMonitor(t *testing.T, f func(*testing.T, *fixture)) {
	inBubble(t, func(t *testing.T, s *fixture) {
		n := memnet.New(1)
		ln, err := n.Host("10.0.0.2").Listen(t.Context(), view().Primary.Address)
		require.NoError(t, err)
		serves := func(context.Context, protocol.MapID, bool) error { return nil }
		calls := rpc.NewServer(rpc.Services{Local: s.data, Any: s.data, Serves: serves}, nil, zerolog.Nop())
		primary := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
		client := reroute.New(reroute.Options{
			View: func() (reroute.View, <-chan struct{}) { return *view(), nil },
			Dial: n.Host("10.0.0.1").Dial, Ledger: s.api.opts.Ledger,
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

// watchFilled opens a stream with so many watches of [filled]. It ends after a minute.
func (f *fixture) watchFilled(watches int, fragments bool) stream {
	ctx, cancel := context.WithTimeout(f.t.Context(), time.Minute)
	f.t.Cleanup(cancel)
	raw, err := f.Watch(ctx)
	require.NoError(f.t, err)
	w := stream{f.t, raw}
	for range watches {
		w.create(&pb.WatchCreateRequest{Key: filled().Key, RangeEnd: filled().RangeEnd, Fragment: fragments})
		w.next()
	}
	return w
}

// leaveRoom fills the account of [root] but for so many bytes for large requests.
func (f *fixture) leaveRoom(bytes int64) (release func()) {
	synctest.Wait()
	return f.occupy(f.account(root).ForBulk(), quota.Bytes, bytes)
}

// The pages of the watches fill the account. Still each gets its revision, and in one message.
func TestWatchesDoNotWaitForEachOthersPages(t *testing.T) {
	for keys, size := range map[int]int{1: 100 << 10, 4: 40 << 10} {
		atAMonitor(t, func(t *testing.T, s *fixture) {
			const watches = 12
			w := s.watchFilled(watches, false)
			s.leaveRoom(800 << 10)
			release := s.leaveRoom(0)
			s.fill(keys, size)
			time.Sleep(time.Second) // Then all watches wait for their first page.
			release()
			for range watches {
				r, err := w.Recv()
				require.NoError(t, err)
				require.Len(t, r.Events, keys)
			}
		})
	}
}
