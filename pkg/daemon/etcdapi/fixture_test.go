package etcdapi

import (
	"context"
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
	"google.golang.org/grpc/metadata"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// fixture is an API over a map in memory, with a client.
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

// view is that of a cluster whose primary is another node.
func view() *reroute.View {
	return &reroute.View{
		Primary: wire.PrimaryEvent{Name: "app2", Address: "10.0.0.2:80", Epoch: 7},
		Nodes:   []wire.NodeInfo{{Name: "app1", Address: "10.0.0.1:80"}, {Name: "app2", Address: "10.0.0.2:80"}},
	}
}

func newFixture(t *testing.T) *fixture { return newFixtureFor(t, access.Peer{}, nil) }

// newFixtureFor has a client that is this peer.
func newFixtureFor(t *testing.T, p access.Peer, users *access.Users) *fixture {
	s := &fixture{t: t, data: fakemap.New("app1")}
	s.api = New(Options{
		Service: s.data, View: view, Users: users, Name: "app1", Address: "10.0.0.1:80", Budget: quota.NewBudget(quota.DefaultBudget, access.ClientOf),
		Cluster: func() string { return "c1" }, Size: func() int64 { return 42 },
	})
	ended := make(chan error, 1)
	go func() { ended <- s.api.Run(context.Background()) }()
	var err error
	s.conn, err = grpc.NewClient("passthrough:///app1", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			here, there := net.Pipe()
			s.api.ServeConn(access.WithPeer(context.Background(), p), there, func() {})
			return here, nil
		}))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, s.conn.Close())
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		s.api.Shutdown(ctx)
		require.NoError(t, <-ended)
		require.Zero(t, s.api.calls.Used())
		require.Zero(t, s.api.watches.Used())
		require.Zero(t, s.api.extraRenewals.Used())
		for i := 0; i < 1000 && s.api.opts.Budget.Used() > 0; i++ {
			runtime.GC() // only this frees what was not sent
		}
		require.Zero(t, s.api.opts.Budget.Used())
	})
	s.KVClient, s.WatchClient, s.LeaseClient = pb.NewKVClient(s.conn), pb.NewWatchClient(s.conn), pb.NewLeaseClient(s.conn)
	s.MaintenanceClient, s.ClusterClient = pb.NewMaintenanceClient(s.conn), pb.NewClusterClient(s.conn)
	return s
}

// put sets keys to values, as in "a=1 b=2", each with a revision of its own. The first is 2.
func (f *fixture) put(pairs string) (newest int64) {
	f.t.Helper()
	for pair := range strings.FieldsSeq(pairs) {
		key, value, _ := strings.Cut(pair, "=")
		res, err := f.Put(f.t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
		require.NoError(f.t, err)
		newest = res.Header.Revision
	}
	return newest
}

// get reads a key. It returns "" if there is none.
func (f *fixture) get(key string) string {
	f.t.Helper()
	res, err := f.data.Range(f.t.Context(), &kv.RangeRequest{Key: key})
	require.NoError(f.t, err)
	if len(res.Entries) == 0 {
		return ""
	}
	return res.Entries[0].Value
}

// withToken returns the context of calls with a token.
func withToken(ctx context.Context, token string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}

// inBubble runs a test with a fixture, in virtual time.
func inBubble(t *testing.T, f func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) { f(t, newFixture(t)) })
}

// port serves the JSON form in virtual time, and returns a client whose connections hold little.
func (f *fixture) port() *http.Client {
	n := memnet.New(1)
	ln, err := n.Host("m").Listen(f.t.Context(), "m:80")
	require.NoError(f.t, err)
	srv := &http.Server{Handler: f.api.Handler(http.NotFoundHandler()), ReadTimeout: web.BodyTimeout}
	var serving sync.WaitGroup
	serving.Go(func() { _ = srv.Serve(ln) })
	to := &http.Transport{DialContext: n.Host("client").Dial}
	f.t.Cleanup(func() {
		to.CloseIdleConnections()
		_ = srv.Close()
		serving.Wait()
		time.Sleep(2 * lingerTimeout)
		n.Close()
	})
	return &http.Client{Transport: to}
}
