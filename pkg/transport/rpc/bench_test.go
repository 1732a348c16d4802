package rpc

import (
	"context"
	"fmt"
	"net"
	"net/http/httptest"
	"testing"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// BenchmarkCall measures both ends of a forwarded call, over loopback.
func BenchmarkCall(b *testing.B) {
	for _, tc := range []struct{ callers, size int }{{1, 100}, {32, 100}, {4, 60_000}} {
		b.Run(fmt.Sprintf("callers=%d/bytes=%d", tc.callers, tc.size), func(b *testing.B) {
			ledger := func() *quota.Ledger { return quota.NewLedger(quota.LimitsFor(8<<30, 1024), access.CallerFromContext) }
			server := NewServer(Services{Local: new(fakeService)}, ledger(), zerolog.Nop())
			srv := httptest.NewServer(server)
			defer srv.Close()
			defer server.Close()
			c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String(), Ledger: ledger()})
			defer c.Close()
			ctx, txn := access.WithPeer(context.Background(), access.Peer{}), putTxn("key", pattern(tc.size))
			b.ReportAllocs()
			b.SetParallelism(tc.callers)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					if _, err := c.Txn(ctx, txn); err != nil {
						b.Error(err)
					}
				}
			})
		})
	}
}
