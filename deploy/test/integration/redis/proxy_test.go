package redis

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// proxyCounter increments one key through a proxy, without retries or idempotency keys.
type proxyCounter struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	sums     map[string]int
	failures []error
	longest  time.Duration
}

func startCounter(p framework.LocalProxy) *proxyCounter {
	ctx, cancel := context.WithCancel(p.T.Context())
	counter := &proxyCounter{cancel: cancel, sums: map[string]int{}}
	for range 3 {
		counter.wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
				start := time.Now()
				res := p.Request(http.MethodPost, "/v1/kv/count?increment=1", "")

				counter.mu.Lock()
				counter.longest = max(counter.longest, time.Since(start))
				if res.Code() == "" {
					counter.sums[string(res.Body)]++
				} else {
					counter.failures = append(counter.failures, res.Failure())
				}
				counter.mu.Unlock()
			}
		})
	}
	return counter
}

// stop checks that no request failed and that every sum was returned once, and returns the last sum.
func (c *proxyCounter) stop(t *testing.T) int {
	c.cancel()
	c.wg.Wait()

	require.Empty(t, c.failures)
	require.NotEmpty(t, c.sums)
	for sum := 1; sum <= len(c.sums); sum++ {
		require.Equal(t, 1, c.sums[strconv.Itoa(sum)], "sum %d", sum)
	}
	return len(c.sums)
}

// watchCounter opens an etcd watch on the counter. The returned function checks that it has delivered every sum up to
// last, in order. It uses a plain stream, which unlike etcd's client is never reopened. Like etcdctl, it requires a
// leader, so that it does not sit out every error.
func watchCounter(p framework.LocalProxy) (requireCounts func(last int)) {
	ctx, cancel := context.WithTimeout(p.T.Context(), 5*time.Minute)
	p.T.Cleanup(cancel)
	stream, err := pb.NewWatchClient(p.MustEtcd().ActiveConnection()).Watch(clientv3.WithRequireLeader(ctx))
	require.NoError(p.T, err)

	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("count")}}
	require.NoError(p.T, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	created, err := stream.Recv()
	require.NoError(p.T, err)
	require.True(p.T, created.Created)

	return func(last int) {
		for sum := 0; sum < last; {
			res, err := stream.Recv()
			require.NoError(p.T, err)
			require.False(p.T, res.Canceled, res.CancelReason)
			for _, event := range res.Events {
				sum++
				require.Equal(p.T, strconv.Itoa(sum), string(event.Kv.Value))
			}
		}
	}
}

// Each machine in turn crashes and loses power, while plain clients count, watch and hold a lock.
func TestProxy_HidesMachineFailures(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", "orders"), "orders")

		etcd := p.MustEtcd()
		session, err := concurrency.NewSession(etcd, concurrency.WithTTL(10))
		require.NoError(t, err)
		lock := concurrency.NewMutex(session, "lock")
		require.NoError(t, lock.Lock(t.Context()))
		requireCounts := watchCounter(p)
		counter := startCounter(p)

		for _, fail := range []func(string){c.Nodes.Crash, c.Nodes.PowerOff} {
			for _, name := range c.Nodes.Names() {
				time.Sleep(time.Second)
				fail(name)
				time.Sleep(2 * time.Second)
				c.Nodes.Start(name)
				c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
			}
		}
		c.Net.PowerOff(framework.MonitorName)
		_ = c.Monitors.ByName[framework.MonitorName].Stop() // the exit error of a crash is irrelevant
		time.Sleep(2 * time.Second)

		requireCounts(counter.stop(t))
		require.Less(t, counter.longest, time.Second)
		held, err := etcd.Txn(t.Context()).If(lock.IsOwner()).Commit()
		require.NoError(t, err)
		require.True(t, held.Succeeded)
		require.NoError(t, session.Close())
	})
}

func TestProxy_RequiresPasswordInEveryProtocol(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		file := c.Admin.LoginFile("shop", "")
		login, err := secure.ReadLoginFile(file)
		require.NoError(t, err)
		p := c.Clients.StartProxy(file, protocol.DefaultMapName)
		require.Empty(t, p.Request(http.MethodPut, "/v1/kv/k", "secret").Code())

		dialWebSocket := func(protocols ...string) int {
			o := &websocket.DialOptions{HTTPClient: p.App.HTTP, Subprotocols: protocols}
			conn, res, _ := websocket.Dial(t.Context(), "ws://"+framework.ProxyAddress+"/v3/watch", o) //nolint:bodyclose // Dial does
			if conn != nil {
				_ = conn.CloseNow()
			}
			return res.StatusCode
		}
		authenticate := func(password string) framework.Response {
			body := fmt.Sprintf(`{"name":"anyone","password":%q}`, password)
			return p.App.Send(http.MethodPost, framework.ProxyAddress+"/v3/auth/authenticate", body)
		}
		requests := [][3]string{
			{http.MethodGet, "/v1/kv/k"},
			{http.MethodGet, "/v1/maps/default/state"},
			{http.MethodPut, "/v1/kv/other"},
			{http.MethodGet, "/metrics"},
			{http.MethodPost, "/v3/kv/range", `{"key":"aw=="}`},
		}

		// The cluster's password is not the proxy's.
		for _, wrong := range []string{"", "wrong", framework.ProxyPassword[1:], login.Password} {
			for _, r := range append(requests, [3]string{http.MethodGet, "/v1/watch"}) {
				res := p.App.Send(r[0], framework.ProxyAddress+r[1], r[2], "Authorization", wrong)
				require.Equal(t, http.StatusUnauthorized, res.Status, "%s with %q", r[1], wrong)
			}
			require.Equal(t, http.StatusUnauthorized, dialWebSocket("Bearer", wrong))
			require.Equal(t, http.StatusBadRequest, authenticate(wrong).Status)

			etcd, err := p.Etcd(wrong)
			if wrong == "" {
				_, err = etcd.Get(t.Context(), "k")
				require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
			} else {
				require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
			}
		}

		var issued struct{ Token string }
		require.NoError(t, json.Unmarshal(authenticate(framework.ProxyPassword).Body, &issued))
		for _, right := range []string{access.Authorization("x", framework.ProxyPassword), "Bearer " + framework.ProxyPassword, issued.Token} {
			for _, r := range requests {
				require.Empty(t, p.App.Send(r[0], framework.ProxyAddress+r[1], r[2], "Authorization", right).Code(), r[1])
			}
		}
		require.Equal(t, http.StatusSwitchingProtocols, dialWebSocket("Bearer", framework.ProxyPassword))

		// Health checks need no password, and their own port serves no keys.
		for _, url := range []string{
			framework.ProxyAddress + "/livez", framework.ProxyAddress + "/readyz", framework.ProxyAddress + "/health",
			framework.ProxyHealthAddress + "/livez", framework.ProxyHealthAddress + "/readyz", framework.ProxyHealthAddress + "/metrics",
		} {
			require.Empty(t, p.App.Send(http.MethodGet, url, "").Code(), url)
		}
		require.Equal(t, problem.NotFound, p.App.Get(framework.ProxyHealthAddress, "k").Code())

		forged := p.Request(http.MethodPut, "/v1/kv/k", "", "Origin", "https://other.example")
		require.Equal(t, problem.Forbidden, forged.Code())
	})
}

func TestProxy_IsLimitedByGrants(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.Admin.CreateMap("db1")
		c.Clients.MustPut("k", "default")
		c.Admin.MustSend(http.MethodPut, "/v1/maps/orders/kv/k", "orders")
		file := c.Admin.LoginFile("shop", "orders")
		c.Admin.Grant("shop", protocol.PermRead, "orders")
		p := c.Clients.StartProxy(file, "orders")
		etcd := p.MustEtcd()

		require.Equal(t, "orders", string(p.Request(http.MethodGet, "/v1/kv/k", "").Body))
		read, err := etcd.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "orders", string(read.Kvs[0].Value))

		require.Equal(t, problem.Forbidden, p.Request(http.MethodPut, "/v1/kv/k", "").Code())
		_, err = etcd.Put(t.Context(), "k", "")
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		_, err = etcd.Grant(t.Context(), 10)
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)

		redis := p.Redis()
		require.Equal(t, "orders", redis.Do("GET", "k"))
		require.Equal(t, "6", redis.Do("EVAL", "return redis.call('strlen', KEYS[1])", "1", "k"))
		for _, command := range [][]string{{"SET", "k", ""}, {"GETDEL", "k"}, {"FLUSHDB"}} {
			require.Regexp(t, "^-NOPERM ", redis.Do(command...), command)
		}

		c.Admin.MustSend(http.MethodPut, "/v1/maps/db1/kv/k", "of another application")
		require.Equal(t, []string{"OK", "nil"}, redis.Pipeline([]string{"SELECT", "1"}, []string{"GET", "k"}))

		for _, name := range []string{protocol.DefaultMapName, "db1", "missing"} {
			res := p.Request(http.MethodGet, "/v1/maps/"+name+"/kv/k", "", access.HeaderUser, protocol.RootUser)
			require.Equal(t, problem.Forbidden, res.Code(), name)
		}
	})
}

func TestProxy_KeepsClientsFromBypassingIt(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName)
		etcd := p.MustEtcd()

		status, err := etcd.Status(t.Context(), framework.ProxyAddress)
		require.NoError(t, err)
		members, err := etcd.MemberList(t.Context())
		require.NoError(t, err)
		require.Len(t, members.Members, 1)
		require.Equal(t, []string{"http://" + framework.ProxyAddress}, members.Members[0].ClientURLs)
		require.Equal(t, members.Members[0].ID, status.Leader)

		for _, path := range []string{"/v1/switchover", "/v1/status", "/v1/maps"} {
			res := p.Request(http.MethodPost, path, "")
			require.Equal(t, problem.NotFound, res.Code(), path)
			require.Contains(t, string(res.Body), framework.MonitorAddress)
		}
		require.Equal(t, problem.BadRequest, p.Request(http.MethodGet, "/v1/state?from=standby", "").Code())
	})
}

func TestProxy_FollowsLoginFile(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		file := c.Admin.LoginFile("shop", "orders")
		p := c.Clients.StartProxy(file, "orders")
		requireCounts := watchCounter(p)

		const path = wire.PathUsers + "/shop" + wire.PathPassword
		addPassword := func() (save func()) {
			var changed wire.UserResponse
			require.NoError(t, json.Unmarshal(c.Admin.Send(http.MethodPost, path, "").Body, &changed))
			login, err := secure.ReadLoginFile(file)
			require.NoError(t, err)
			login.Password = changed.Password
			return func() { require.NoError(t, os.WriteFile(file, login.Text(), 0o600)) }
		}

		// A rotation fails no request.
		counter := startCounter(p)
		for range 3 {
			time.Sleep(500 * time.Millisecond)
			addPassword()()
			c.Admin.MustSend(http.MethodDelete, path, "")
		}
		time.Sleep(3 * time.Second)
		last := counter.stop(t)

		// If the old password is revoked too soon, callers are told to retry, and watches wait.
		save := addPassword()
		c.Admin.MustSend(http.MethodDelete, path, "")
		for range 3 {
			time.Sleep(2 * time.Second)
			require.Equal(t, problem.NoPrimary, p.Request(http.MethodGet, "/v1/kv/count", "").Code())
		}
		_, err := p.MustEtcd().Put(t.Context(), "k", "")
		require.ErrorContains(t, err, "code = Unavailable desc = the cluster rejects the proxy's login file")

		save()
		time.Sleep(2 * time.Second)
		require.Empty(t, p.Request(http.MethodPost, "/v1/kv/count?increment=1", "").Code())
		requireCounts(last + 1)
	})
}

func TestProxy_StartsWhileClusterIsDown(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		file := c.Admin.LoginFile("shop", "orders")
		c.Monitors.CrashFirst()
		for _, name := range c.Nodes.Names() {
			c.Nodes.Crash(name)
		}

		p := c.Clients.StartProxy(file, "orders")
		check := func(path string) framework.Response {
			return p.App.Send(http.MethodGet, framework.ProxyHealthAddress+path, "")
		}
		require.Equal(t, http.StatusOK, check("/livez").Status)
		require.Equal(t, http.StatusServiceUnavailable, check("/readyz").Status)
		require.Equal(t, problem.NoPrimary, p.Request(http.MethodPut, "/v1/kv/k", "").Code())
		require.Contains(t, string(check("/metrics").Body), "understudy_proxy_requests_failed_total 1\n")
		require.Contains(t, string(check("/metrics").Body), "go_goroutines ")

		counter := startCounter(p)
		c.Monitors.StartFirst()
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		c.Eventually("the proxy is ready", func() bool { return check("/readyz").Status == http.StatusOK })
		counter.stop(t)
	})
}

func TestProxy_FindsRecreatedMap(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), "orders")
		etcd := p.MustEtcd()

		for range 2 {
			require.Equal(t, problem.NoSuchMap, p.Request(http.MethodPut, "/v1/kv/k", "").Code())

			c.Admin.CreateMap("orders")
			require.Equal(t, "1", string(p.Request(http.MethodPost, "/v1/kv/k?increment=1", "").Body))
			read, err := etcd.Get(t.Context(), "k")
			require.NoError(t, err)
			require.Len(t, read.Kvs, 1)
			c.Admin.DeleteMap("orders")
		}
	})
}

func TestProxy_ReservesCapacityForRequests(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		const maxWatches = 24 // three quarters of a quarter of the open files
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName, func(o *proxy.Options) { o.OpenFiles = 128 })

		watch := func() int {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+framework.ProxyAddress+"/v1/watch", nil)
			require.NoError(t, err)
			req.SetBasicAuth("", framework.ProxyPassword)
			res, err := p.App.HTTP.Do(req) //nolint:bodyclose // the watch stays open
			require.NoError(t, err)
			t.Cleanup(func() { _ = res.Body.Close() })
			return res.StatusCode
		}
		for range maxWatches {
			require.Equal(t, http.StatusOK, watch())
		}
		for range maxWatches {
			require.Equal(t, http.StatusServiceUnavailable, watch())
		}

		require.Empty(t, p.Request(http.MethodPut, "/v1/kv/k", "").Code())
		_, err := p.MustEtcd().Get(t.Context(), "k")
		require.NoError(t, err)
	})
}
