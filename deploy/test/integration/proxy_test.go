package integration

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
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
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"understudy.example/client/proxy"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	proxyHost          = "shop-host"
	proxyAddress       = proxyHost + ":7379"
	proxyHealthAddress = proxyHost + ":7380"
	proxyPassword      = "local-password-of-the-proxy"
)

// localProxy is a proxy and the applications on its host.
type localProxy struct {
	*cluster
	host    string
	process *process
	app     *client // sends no password unless a test adds one

	passwordFile string
}

// request sends a request with the local password, and never retries it.
func (p localProxy) request(method, path, body string, header ...string) response {
	header = append(header, "Authorization", access.Authorization("anyone", proxyPassword))
	return p.app.send(method, proxyAddress+path, body, header...)
}

// etcd returns an etcd client with default settings. It logs in unless password is empty.
func (p localProxy) etcd(password string) (*clientv3.Client, error) {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return p.net.Host(p.host).Dial(ctx, "tcp", address)
	}
	config := clientv3.Config{
		Endpoints:   []string{p.host + ":7379"},
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
	}
	if password != "" {
		config.Username = "anyone"
		config.Password = password
	}

	etcd, err := clientv3.New(config)
	if err == nil {
		p.t.Cleanup(func() { _ = etcd.Close() })
	}
	return etcd, err
}

func (p localProxy) mustEtcd() *clientv3.Client {
	etcd, err := p.etcd(proxyPassword)
	require.NoError(p.t, err)
	return etcd
}

// proxyCounter increments one key through a proxy, without retries or idempotency keys.
type proxyCounter struct {
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu       sync.Mutex // guards the fields below
	sums     map[string]int
	failures []error
	longest  time.Duration
}

func (p localProxy) startCounter() *proxyCounter {
	ctx, cancel := context.WithCancel(p.t.Context())
	counter := &proxyCounter{cancel: cancel, sums: map[string]int{}}
	for range 3 {
		counter.wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
				start := time.Now()
				res := p.request(http.MethodPost, "/v1/kv/count?increment=1", "")

				counter.mu.Lock()
				counter.longest = max(counter.longest, time.Since(start))
				if res.code() == "" {
					counter.sums[string(res.body)]++
				} else {
					counter.failures = append(counter.failures, res.failure())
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
func (p localProxy) watchCounter() (requireCounts func(last int)) {
	ctx, cancel := context.WithTimeout(p.t.Context(), 5*time.Minute)
	p.t.Cleanup(cancel)
	stream, err := pb.NewWatchClient(p.mustEtcd().ActiveConnection()).Watch(clientv3.WithRequireLeader(ctx))
	require.NoError(p.t, err)

	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("count")}}
	require.NoError(p.t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	created, err := stream.Recv()
	require.NoError(p.t, err)
	require.True(p.t, created.Created)

	return func(last int) {
		for sum := 0; sum < last; {
			res, err := stream.Recv()
			require.NoError(p.t, err)
			require.False(p.t, res.Canceled, res.CancelReason)
			for _, event := range res.Events {
				sum++
				require.Equal(p.t, strconv.Itoa(sum), string(event.Kv.Value))
			}
		}
	}
}

// Each machine in turn crashes and loses power, while plain clients count, watch and hold a lock.
func TestProxy_HidesMachineFailures(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		p := c.startProxy(c.loginFile("shop", "orders"), "orders")

		etcd := p.mustEtcd()
		session, err := concurrency.NewSession(etcd, concurrency.WithTTL(10))
		require.NoError(t, err)
		lock := concurrency.NewMutex(session, "lock")
		require.NoError(t, lock.Lock(t.Context()))
		requireCounts := p.watchCounter()
		counter := p.startCounter()

		for _, fail := range []func(string){c.crash, c.powerOff} {
			for _, name := range c.nodeNames() {
				time.Sleep(time.Second)
				fail(name)
				time.Sleep(2 * time.Second)
				c.start(name)
				c.waitMaps("both replicas are in sync", fullyReplicated)
			}
		}
		c.net.PowerOff(monitorName)
		_ = c.monitors[monitorName].stop() // the exit error of a crash is irrelevant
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
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		file := c.loginFile("shop", "")
		login, err := secure.ReadLoginFile(file)
		require.NoError(t, err)
		p := c.startProxy(file, protocol.DefaultMapName)
		require.Empty(t, p.request(http.MethodPut, "/v1/kv/k", "secret").code())

		dialWebSocket := func(protocols ...string) int {
			o := &websocket.DialOptions{HTTPClient: p.app.http, Subprotocols: protocols}
			conn, res, _ := websocket.Dial(t.Context(), "ws://"+proxyAddress+"/v3/watch", o) //nolint:bodyclose // Dial does
			if conn != nil {
				_ = conn.CloseNow()
			}
			return res.StatusCode
		}
		authenticate := func(password string) response {
			body := fmt.Sprintf(`{"name":"anyone","password":%q}`, password)
			return p.app.send(http.MethodPost, proxyAddress+"/v3/auth/authenticate", body)
		}
		requests := [][3]string{
			{http.MethodGet, "/v1/kv/k"},
			{http.MethodGet, "/v1/maps/default/state"},
			{http.MethodPut, "/v1/kv/other"},
			{http.MethodGet, "/metrics"},
			{http.MethodPost, "/v3/kv/range", `{"key":"aw=="}`},
		}

		// The cluster's password is not the proxy's.
		for _, wrong := range []string{"", "wrong", proxyPassword[1:], login.Password} {
			for _, r := range append(requests, [3]string{http.MethodGet, "/v1/watch"}) {
				res := p.app.send(r[0], proxyAddress+r[1], r[2], "Authorization", wrong)
				require.Equal(t, http.StatusUnauthorized, res.status, "%s with %q", r[1], wrong)
			}
			require.Equal(t, http.StatusUnauthorized, dialWebSocket("Bearer", wrong))
			require.Equal(t, http.StatusBadRequest, authenticate(wrong).status)

			etcd, err := p.etcd(wrong)
			if wrong == "" {
				_, err = etcd.Get(t.Context(), "k")
				require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
			} else {
				require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
			}
		}

		var issued struct{ Token string }
		require.NoError(t, json.Unmarshal(authenticate(proxyPassword).body, &issued))
		for _, right := range []string{access.Authorization("x", proxyPassword), "Bearer " + proxyPassword, issued.Token} {
			for _, r := range requests {
				require.Empty(t, p.app.send(r[0], proxyAddress+r[1], r[2], "Authorization", right).code(), r[1])
			}
		}
		require.Equal(t, http.StatusSwitchingProtocols, dialWebSocket("Bearer", proxyPassword))

		// Health checks need no password, and their own port serves no keys.
		for _, url := range []string{
			proxyAddress + "/livez", proxyAddress + "/readyz", proxyAddress + "/health",
			proxyHealthAddress + "/livez", proxyHealthAddress + "/readyz", proxyHealthAddress + "/metrics",
		} {
			require.Empty(t, p.app.send(http.MethodGet, url, "").code(), url)
		}
		require.Equal(t, problem.NotFound, p.app.get(proxyHealthAddress, "k").code())

		forged := p.request(http.MethodPut, "/v1/kv/k", "", "Origin", "https://other.example")
		require.Equal(t, problem.Forbidden, forged.code())
	})
}

func TestProxy_IsLimitedByGrants(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.createMap("db1")
		c.mustPut("k", "default")
		c.mustAdmin(http.MethodPut, "/v1/maps/orders/kv/k", "orders")
		file := c.loginFile("shop", "orders")
		c.grant("shop", protocol.PermRead, "orders")
		p := c.startProxy(file, "orders")
		etcd := p.mustEtcd()

		require.Equal(t, "orders", string(p.request(http.MethodGet, "/v1/kv/k", "").body))
		read, err := etcd.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "orders", string(read.Kvs[0].Value))

		require.Equal(t, problem.Forbidden, p.request(http.MethodPut, "/v1/kv/k", "").code())
		_, err = etcd.Put(t.Context(), "k", "")
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		_, err = etcd.Grant(t.Context(), 10)
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)

		redis := p.redis()
		require.Equal(t, "orders", redis.do("GET", "k"))
		require.Equal(t, "6", redis.do("EVAL", "return redis.call('strlen', KEYS[1])", "1", "k"))
		for _, command := range [][]string{{"SET", "k", ""}, {"GETDEL", "k"}, {"FLUSHDB"}} {
			require.Regexp(t, "^-NOPERM ", redis.do(command...), command)
		}

		c.mustAdmin(http.MethodPut, "/v1/maps/db1/kv/k", "of another application")
		require.Equal(t, []string{"OK", "nil"}, redis.pipeline([]string{"SELECT", "1"}, []string{"GET", "k"}))

		for _, name := range []string{protocol.DefaultMapName, "db1", "missing"} {
			res := p.request(http.MethodGet, "/v1/maps/"+name+"/kv/k", "", access.HeaderUser, protocol.RootUser)
			require.Equal(t, problem.Forbidden, res.code(), name)
		}
	})
}

func TestProxy_KeepsClientsFromBypassingIt(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		p := c.startProxy(c.loginFile("shop", ""), protocol.DefaultMapName)
		etcd := p.mustEtcd()

		status, err := etcd.Status(t.Context(), proxyAddress)
		require.NoError(t, err)
		members, err := etcd.MemberList(t.Context())
		require.NoError(t, err)
		require.Len(t, members.Members, 1)
		require.Equal(t, []string{"http://" + proxyAddress}, members.Members[0].ClientURLs)
		require.Equal(t, members.Members[0].ID, status.Leader)

		for _, path := range []string{"/v1/switchover", "/v1/status", "/v1/maps"} {
			res := p.request(http.MethodPost, path, "")
			require.Equal(t, problem.NotFound, res.code(), path)
			require.Contains(t, string(res.body), monitorAddress)
		}
		require.Equal(t, problem.BadRequest, p.request(http.MethodGet, "/v1/state?from=standby", "").code())
	})
}

func TestProxy_FollowsLoginFile(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		file := c.loginFile("shop", "orders")
		p := c.startProxy(file, "orders")
		requireCounts := p.watchCounter()

		const path = wire.PathUsers + "/shop" + wire.PathPassword
		addPassword := func() (save func()) {
			var changed wire.UserResponse
			require.NoError(t, json.Unmarshal(c.admin(http.MethodPost, path, "").body, &changed))
			login, err := secure.ReadLoginFile(file)
			require.NoError(t, err)
			login.Password = changed.Password
			return func() { require.NoError(t, os.WriteFile(file, login.Text(), 0o600)) }
		}

		// A rotation fails no request.
		counter := p.startCounter()
		for range 3 {
			time.Sleep(500 * time.Millisecond)
			addPassword()()
			c.mustAdmin(http.MethodDelete, path, "")
		}
		time.Sleep(3 * time.Second)
		last := counter.stop(t)

		// If the old password is revoked too soon, callers are told to retry, and watches wait.
		save := addPassword()
		c.mustAdmin(http.MethodDelete, path, "")
		for range 3 {
			time.Sleep(2 * time.Second)
			require.Equal(t, problem.NoPrimary, p.request(http.MethodGet, "/v1/kv/count", "").code())
		}
		_, err := p.mustEtcd().Put(t.Context(), "k", "")
		require.ErrorContains(t, err, "code = Unavailable desc = the cluster rejects the proxy's login file")

		save()
		time.Sleep(2 * time.Second)
		require.Empty(t, p.request(http.MethodPost, "/v1/kv/count?increment=1", "").code())
		requireCounts(last + 1)
	})
}

func TestProxy_StartsWhileClusterIsDown(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		file := c.loginFile("shop", "orders")
		c.crashFirstMonitor()
		for _, name := range c.nodeNames() {
			c.crash(name)
		}

		p := c.startProxy(file, "orders")
		check := func(path string) response { return p.app.send(http.MethodGet, proxyHealthAddress+path, "") }
		require.Equal(t, http.StatusOK, check("/livez").status)
		require.Equal(t, http.StatusServiceUnavailable, check("/readyz").status)
		require.Equal(t, problem.NoPrimary, p.request(http.MethodPut, "/v1/kv/k", "").code())
		require.Contains(t, string(check("/metrics").body), "understudy_proxy_requests_failed_total 1\n")
		require.Contains(t, string(check("/metrics").body), "go_goroutines ")

		counter := p.startCounter()
		c.startFirstMonitor()
		for _, name := range c.nodeNames() {
			c.start(name)
		}
		c.eventually("the proxy is ready", func() bool { return check("/readyz").status == http.StatusOK })
		counter.stop(t)
	})
}

func TestProxy_FindsRecreatedMap(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		p := c.startProxy(c.loginFile("shop", ""), "orders")
		etcd := p.mustEtcd()

		for range 2 {
			require.Equal(t, problem.NoSuchMap, p.request(http.MethodPut, "/v1/kv/k", "").code())

			c.createMap("orders")
			require.Equal(t, "1", string(p.request(http.MethodPost, "/v1/kv/k?increment=1", "").body))
			read, err := etcd.Get(t.Context(), "k")
			require.NoError(t, err)
			require.Len(t, read.Kvs, 1)
			c.deleteMap("orders")
		}
	})
}

func TestProxy_ReservesCapacityForRequests(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		const maxWatches = 24 // three quarters of a quarter of the open files
		p := c.startProxy(c.loginFile("shop", ""), protocol.DefaultMapName, func(o *proxy.Options) { o.OpenFiles = 128 })

		watch := func() int {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+proxyAddress+"/v1/watch", nil)
			require.NoError(t, err)
			req.SetBasicAuth("", proxyPassword)
			res, err := p.app.http.Do(req) //nolint:bodyclose // the watch stays open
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

		require.Empty(t, p.request(http.MethodPut, "/v1/kv/k", "").code())
		_, err := p.mustEtcd().Get(t.Context(), "k")
		require.NoError(t, err)
	})
}
