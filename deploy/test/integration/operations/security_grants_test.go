package operations

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// A user watches two maps in every protocol, through the monitor and both nodes, and loses one grant at a time.
func TestRevoke_EndsOnlyWatchesOfThatMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: protocol.PermWrite, Map: "orders"})
		c.Admin.Grant("ann", protocol.PermRead, "default")
		var readers sync.WaitGroup
		defer readers.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()

		ended := make(chan string, 100)
		open := map[string][]string{}
		ca := c.CAFile()
		endpoints := []string{framework.MonitorAddress, framework.NodeAt("app1"), framework.NodeAt("app2")}
		for _, addr := range endpoints {
			s := &revocableSession{t: t, ctx: ctx, readers: &readers, host: c.Net.Host("ann").Dial, ca: ca, at: addr, password: ann.Password}
			start := func(mapName, kind string, watch func()) {
				name := fmt.Sprintf("%s watch of %s at %s", kind, mapName, addr)
				open[mapName] = append(open[mapName], name)
				readers.Go(func() {
					watch()
					ended <- name
				})
			}
			for _, name := range []string{"default", "orders"} {
				start(name, "HTTP", func() { ann.Request("GET", addr+"/v1/maps/"+name+"/watch", "") })
				start(name, "library", s.libraryWatch(name))
			}
			start("default", "etcd JSON", func() { ann.Request("POST", addr+"/v3/watch", `{"create_request":{"key":"aw=="}}`) })
			start("default", "etcd gRPC", s.etcdWatch())
		}
		time.Sleep(time.Second)
		require.Empty(t, ended)

		for _, name := range []string{"default", "orders"} {
			c.Admin.Revoke("ann", name)
			time.Sleep(framework.UserPropagationDelay)
			var got []string
			for len(ended) > 0 {
				got = append(got, <-ended)
			}
			require.ElementsMatch(t, open[name], got)
		}

		// Without grants, the user can do nothing.
		for _, addr := range endpoints {
			for _, path := range []string{"/v1/state", "/v1/maps/orders/state", "/v1/status", "/metrics", "/v1/backup/maps/orders"} {
				require.Equal(t, problem.Forbidden, ann.Request("GET", addr+path, "").Code(), addr+path)
			}
			require.Equal(t, problem.Forbidden, ann.Request("PUT", addr+"/v1/users/ann/grants/*", `{"permission":"admin"}`).Code())
		}
		lib, err := understudy.Open(understudy.Options{Monitors: endpoints, Dial: c.Net.Host("ann").Dial, User: "ann", Password: ann.Password, CAFile: ca})
		require.NoError(t, err)
		defer lib.Close()
		_, err = lib.Get(ctx, "k")
		require.ErrorContains(t, err, "user ann has no grant for this map")
	})
}

func TestRevoke_StopsHistoryOnOpenEventStream(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: protocol.PermRead})
		stream := make(chan framework.Response, 1)
		go func() { stream <- ann.Request("GET", framework.MonitorAddress+"/v1/events", "") }()
		time.Sleep(time.Second)

		c.Admin.AddUser(wire.UserRequest{Name: "earlier", Permission: protocol.PermRead})
		time.Sleep(time.Second)
		c.Admin.Revoke("ann", protocol.AllMaps)
		c.Admin.CreateMap("confidential")
		time.Sleep(time.Second)
		c.Admin.MustSend(http.MethodDelete, wire.PathUsers+"/ann", "")

		events := string((<-stream).Body)
		require.Contains(t, events, "earlier")
		require.NotContains(t, events, "confidential")
	})
}

// libraryWatch returns a function that watches a map until access to it is denied.
func (s *revocableSession) libraryWatch(mapName string) func() {
	lib, err := understudy.Open(understudy.Options{Monitors: []string{s.at}, Dial: s.dial, User: "ann", Password: s.password, CAFile: s.ca})
	require.NoError(s.t, err)
	m, err := lib.Map(s.ctx, mapName)
	require.NoError(s.t, err)

	return func() {
		defer lib.Close()
		for _, err := range m.Watch(s.ctx, "") {
			if err != nil && problem.CodeOf(err) != problem.Forbidden {
				s.t.Errorf("watch of %s at %s: %v", mapName, s.at, err)
			}
		}
	}
}

// etcdWatch opens a watch, and returns a function that waits for its stream to end.
func (s *revocableSession) etcdWatch() func() {
	stream, err := pb.NewWatchClient(s.grpc()).Watch(metadata.AppendToOutgoingContext(s.ctx, "token", s.password))
	require.NoError(s.t, err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
	require.NoError(s.t, stream.Send(&pb.WatchRequest{RequestUnion: create}))

	return func() {
		for err == nil {
			_, err = stream.Recv()
		}
	}
}

// The monitors announce no map to a user without grants, which must not look like an outage.
func TestGrants_ErrorsNameMap(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		login, err := secure.NewLogin(
			secure.Credentials{LoginFile: c.Admin.LoginFile("shop", "")},
			framework.WithoutClosingAlerts(c.Net.Host(framework.ClientHost).Dial),
			zerolog.Nop(),
		)
		require.NoError(t, err)
		requireDenied := func(name, want string) {
			library, err := understudy.Open(understudy.Options{Monitors: c.Monitors.Addresses(), Login: login, RequestTimeout: 3 * time.Second})
			require.NoError(t, err)
			defer library.Close()

			selected, err := library.Map(t.Context(), name)
			if err == nil {
				_, err = selected.Put(t.Context(), "k", nil)
			}
			require.Equal(t, problem.Forbidden, problem.CodeOf(err), err)
			require.ErrorContains(t, err, "map "+name+": user shop "+want)
		}

		c.Admin.Grant("shop", protocol.PermRead, protocol.AllMaps)
		requireDenied("default", "lacks write permission")
		requireDenied("orders", "lacks write permission")

		c.Admin.Revoke("shop", protocol.AllMaps)
		requireDenied("default", "has no grant")
		requireDenied("orders", "has no grant")
	})
}
