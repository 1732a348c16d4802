package etcdapi

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/access"
)

// BenchmarkSmallCalls measures server and client together over TCP.
func BenchmarkSmallCalls(b *testing.B) {
	ctx, data := access.WithPeer(b.Context(), access.Peer{}), fakemap.New("app1")
	ledger := quota.NewLedger(quota.LimitsFor(1<<40, 1<<16), access.CallerFromContext)
	api := New(Options{Service: data, Route: testRoute, Ledger: ledger})
	go func() { _ = api.Run(ctx) }()
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	require.NoError(b, err)
	go func() {
		if conn, err := ln.Accept(); err == nil {
			api.ServeConn(ctx, conn, admitAll)
		}
	}()
	conn, err := grpc.NewClient(ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(b, err)
	b.Cleanup(func() {
		_, _ = conn.Close(), ln.Close()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		api.Shutdown(ctx)
	})
	keys, value := pb.NewKVClient(conn), make([]byte, 100)
	run := func(name string, parallelism int, f func() error) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			b.SetParallelism(parallelism)
			b.RunParallel(func(p *testing.PB) {
				for p.Next() {
					if err := f(); err != nil {
						b.Error(err)
					}
				}
			})
		})
	}
	put := func() error { _, err := keys.Put(ctx, &pb.PutRequest{Key: []byte("a"), Value: value}); return err }
	get := func() error { _, err := keys.Range(ctx, &pb.RangeRequest{Key: []byte("a")}); return err }
	run("put", 1, put)
	run("get", 1, get)
	run("many puts", 32, put)
	run("many gets", 32, get)
	gateway := api.Handler(nil)
	run("get as JSON", 1, func() error {
		body := strings.NewReader(`{"key":"YQ=="}`)
		gateway.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/v3/kv/range", body))
		return nil
	})
	const watches = 50
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(b, err)
	for range watches {
		create := &pb.WatchRequest_CreateRequest{CreateRequest: watchKey("w")}
		require.NoError(b, stream.Send(&pb.WatchRequest{RequestUnion: create}))
		_, err = stream.Recv()
		require.NoError(b, err)
	}
	b.Run("event", func(b *testing.B) {
		b.ReportAllocs()
		for i := 0; i < b.N; i += watches {
			_, err := data.Txn(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "w", Value: string(value)}}})
			for j := 0; j < watches && err == nil; j++ {
				_, err = stream.Recv()
			}
			require.NoError(b, err)
		}
	})
}
