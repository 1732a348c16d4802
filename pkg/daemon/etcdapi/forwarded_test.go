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

// forward puts the map into another process, as it is for a monitor. Package rpc then charges the pages that it receives
// to the same account as the API charges its answers. That account has room for so many bytes.
func (f *fixture) forward(room int64) {
	n := memnet.New(1)
	ln, err := n.Host("10.0.0.2").Listen(f.t.Context(), view().Primary.Address)
	require.NoError(f.t, err)
	serves := func(context.Context, protocol.MapID, bool) error { return nil }
	calls := rpc.NewServer(rpc.Services{Local: f.data, Serves: serves}, nil, zerolog.Nop())
	srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
	client := reroute.New(reroute.Options{
		View:   func() (reroute.View, <-chan struct{}) { return *view(), nil },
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
	f.occupy(f.account(root), quota.Bytes, room)
}

// watchTogether has many watches get one revision of so many keys. Together they need more than the account has.
func watchTogether(t *testing.T, watches, keys, valueSize int) {
	inBubble(t, func(t *testing.T, s *fixture) {
		s.forward(2 << 20)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		all, err := s.Watch(ctx)
		require.NoError(t, err)
		w := stream{t, all}
		for range watches {
			w.create(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})
			require.Contains(t, w.next(), "created")
		}
		synctest.Wait()
		s.fill(keys, valueSize)
		for left := watches * keys; left > 0; {
			r, err := w.Recv()
			require.NoError(t, err, "%d events are missing", left)
			left -= len(r.Events)
		}
	})
}

func TestForwardedWatchesOfALargeValueDoNotBlockEachOther(t *testing.T) {
	watchTogether(t, 30, 1, 100<<10)
}

func TestForwardedWatchesOfALargeRevisionDoNotBlockEachOther(t *testing.T) {
	watchTogether(t, 20, 3, 70<<10)
}

func TestForwardedReadsOfALargeValueDoNotBlockEachOther(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		s.fill(1, 100<<10)
		s.forward(850 << 10)
		began := time.Now()
		var all sync.WaitGroup
		for range 30 {
			all.Go(func() {
				_, err := s.Range(t.Context(), filled())
				require.NoError(t, err)
			})
		}
		all.Wait()
		require.Less(t, time.Since(began), time.Second)
	})
}
