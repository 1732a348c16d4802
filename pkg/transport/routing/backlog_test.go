package routing

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
)

// slowDisk is a node whose writes take 200 ms.
type slowDisk struct{ kv.Service }

// Txn implements [kv.Service].
func (slowDisk) Txn(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
	return &kv.TxnResult{Seq: 1}, sleep(ctx, 200*time.Millisecond)
}

// Three times as many goroutines as the quota allows keep writing for longer than the request timeout. Initially there
// is no primary.
func TestBacklog_QueuesRequestsOverQuota(t *testing.T) {
	limits := quota.LimitsFor(testsize.Choose[int64](t, 2<<20, 32<<20), 1024)
	var net *memnet.Net
	withFixture(t, func(_ *fixture, o *Options) {
		net = memnet.New(1)
		o.Connect, o.Dial = nil, net.Host("client").Dial
	}, func(t *testing.T, f *fixture) {
		defer net.Close()
		ln, err := net.Host("a").Listen(t.Context(), "a:80")
		require.NoError(t, err)
		serves := func(context.Context, protocol.MapID, bool) error { return nil }
		calls := rpc.NewServer(rpc.Services{Local: slowDisk{}, CheckServing: serves}, quota.NewLedger(limits, access.CallerFromContext), zerolog.Nop())
		srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
		var serving, writers sync.WaitGroup
		serving.Go(func() { _ = srv.Serve(ln) })
		defer serving.Wait()
		defer srv.Close()
		defer calls.Close()
		defer f.setPrimary("")

		f.setPrimary("")
		time.AfterFunc(time.Second, func() { f.setRPCPrimary("a") })
		var failure atomic.Value
		end := time.Now().Add(DefaultRequestTimeout + 2*time.Second)
		for range limits.Clients[quota.Calls] * 9 / 4 {
			writers.Go(func() {
				for time.Now().Before(end) {
					if _, err := f.put("v"); err != nil {
						failure.Store(fmt.Sprint(err))
					}
				}
			})
		}
		writers.Wait()
		require.Nil(t, failure.Load())
		require.Zero(t, f.backlog.length.Load())
		require.Empty(t, f.backlog.users)
	})
}
