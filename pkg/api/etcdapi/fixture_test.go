package etcdapi

import (
	"context"
	"net"
	"net/http"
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
	"google.golang.org/grpc/metadata"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// fixture is an API backed by an in-memory map, with a gRPC client.
type fixture struct {
	t    *testing.T
	data *fakemap.Map
	api  *API
	conn *grpc.ClientConn
	pb.KVClient
	pb.WatchClient
	pb.LeaseClient
	pb.MaintenanceClient
	pb.ClusterClient
}

// testRoute returns a route whose primary is another node.
func testRoute() *routing.Route {
	return &routing.Route{
		Primary: wire.PrimaryEvent{Name: "app2", Address: "10.0.0.2:80", Epoch: 7},
		Nodes:   []wire.NodeInfo{{Name: "app1", Address: "10.0.0.1:80"}, {Name: "app2", Address: "10.0.0.2:80"}},
	}
}

func newFixture(t *testing.T) *fixture { return newFixtureFor(t, access.Peer{}, nil) }

// newFixtureFor returns a fixture whose client connects as p.
func newFixtureFor(t *testing.T, p access.Peer, users *access.Users) *fixture {
	return newFixtureWithLedger(t, p, users, ledgerFor(1<<40))
}

// newSmallFixture returns a fixture whose only client may hold 8 calls and 2 MiB.
func newSmallFixture(t *testing.T) *fixture {
	pool := quota.Amounts{quota.Calls: 16, quota.Watches: 100, quota.Bytes: 4 << 20, quota.Receives: 16}
	return newFixtureWithLedger(t, access.Peer{}, nil, quota.NewLedger(quota.Limits{Clients: pool}, access.CallerFromContext))
}

func newFixtureWithLedger(t *testing.T, p access.Peer, users *access.Users, ledger *quota.Ledger) *fixture {
	f := &fixture{t: t, data: fakemap.New("app1")}
	f.api = New(Options{
		Service: f.data, Route: testRoute, Users: users, Name: "app1", Address: "10.0.0.1:80", Ledger: ledger,
		Cluster: func() string { return "c1" }, Size: func() int64 { return 42 },
	})
	done := make(chan error, 1)
	go func() { done <- f.api.Run(context.Background()) }()
	var err error
	f.conn, err = grpc.NewClient("passthrough:///app1", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			client, server := net.Pipe()
			f.api.ServeConn(access.WithPeer(context.Background(), p), server, admitAll)
			return client, nil
		}))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, f.conn.Close())
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		f.api.Shutdown(ctx)
		require.NoError(t, <-done)
		for _, r := range []quota.Resource{quota.Calls, quota.Watches, quota.Bytes, quota.Receives} {
			f.awaitUsed(r, 0)
		}
	})
	f.KVClient, f.WatchClient, f.LeaseClient = pb.NewKVClient(f.conn), pb.NewWatchClient(f.conn), pb.NewLeaseClient(f.conn)
	f.MaintenanceClient, f.ClusterClient = pb.NewMaintenanceClient(f.conn), pb.NewClusterClient(f.conn)
	return f
}

// ledgerFor returns the ledger for a process with the given memory size.
func ledgerFor(memory int64) *quota.Ledger {
	return quota.NewLedger(quota.LimitsFor(memory, 1024), access.CallerFromContext)
}

// admitAll is an admission callback for [API.ServeConn] that accepts every call.
func admitAll(context.Context) error { return nil }

// testCaller is the quota caller of the fixture's client on an unencrypted connection.
var testCaller = quota.Caller{Kind: quota.Address, Name: "pipe"}

// used returns the amount of r that is currently charged.
func (f *fixture) used(r quota.Resource) int { return int(f.api.opts.Ledger.Used(r)) }

// awaitUsed waits until the charged amount of r equals want. Charges are released after the client receives its
// response.
func (f *fixture) awaitUsed(r quota.Resource, want int) {
	f.t.Helper()
	for start := time.Now(); f.used(r) != want && time.Since(start) < 20*time.Second; {
		time.Sleep(time.Millisecond)
	}
	require.Equal(f.t, want, f.used(r), "%v", r)
}

// occupy charges a until only free units of r remain. The charge is held until release is called or the test ends.
func (f *fixture) occupy(a quota.Account, r quota.Resource, free int64) (release func()) {
	c := a.Charge()
	for n := int64(1 << 30); n > 0; n /= 2 {
		_ = c.TryAdd(r, n) // The amounts that fit add up to the remaining quota.
	}
	c.ShrinkTo(r, c.Amount(r)-free)
	release = sync.OnceFunc(c.Release) // A timer may call it.
	f.t.Cleanup(release)
	return release
}

func (f *fixture) account(c quota.Caller) quota.Account { return f.api.opts.Ledger.Account(c) }

// handler returns the JSON gateway's handler, with all requests attributed to [testCaller].
func (f *fixture) handler(next http.Handler) http.Handler {
	h := f.api.Handler(next)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r.WithContext(access.WithAddress(access.WithPeer(r.Context(), access.Peer{}), testCaller.Name)))
	})
}

// put writes pairs such as "a=1 b=2", one revision each. The first write to a map has revision 2.
func (f *fixture) put(pairs string) (latest int64) {
	f.t.Helper()
	for pair := range strings.FieldsSeq(pairs) {
		key, value, _ := strings.Cut(pair, "=")
		res, err := f.Put(f.t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
		require.NoError(f.t, err)
		latest = res.Header.Revision
	}
	return latest
}

// get returns the value of key, or "" if it does not exist.
func (f *fixture) get(key string) string {
	f.t.Helper()
	res, err := f.data.Range(f.t.Context(), &kv.RangeRequest{Key: key})
	require.NoError(f.t, err)
	if len(res.Entries) == 0 {
		return ""
	}
	return res.Entries[0].Value
}

// withToken attaches an authentication token to ctx.
func withToken(ctx context.Context, token string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}

// withFixture runs f with a new fixture in virtual time.
func withFixture(t *testing.T, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) { test(t, newFixture(t)) })
}

// gatewayClient serves the JSON gateway on an in-memory network, and returns a client whose connections have small
// buffers.
func (f *fixture) gatewayClient() *http.Client {
	n := memnet.New(1)
	ln, err := n.Host("m").Listen(f.t.Context(), "m:80")
	require.NoError(f.t, err)
	srv := &http.Server{Handler: f.handler(http.NotFoundHandler()), ReadTimeout: httpx.BodyTimeout}
	var wg sync.WaitGroup
	wg.Go(func() { _ = srv.Serve(ln) })
	transport := &http.Transport{DialContext: n.Host("client").Dial}
	f.t.Cleanup(func() {
		transport.CloseIdleConnections()
		_ = srv.Close()
		wg.Wait()
		time.Sleep(2 * lingerTimeout)
		n.Close()
	})
	return &http.Client{Transport: transport}
}
