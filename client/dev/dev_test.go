package dev

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

const address = "redis:6379"

// fixture is an application's host, and a store on another.
type fixture struct {
	t       *testing.T
	host    *memnet.Host
	cluster *understudytest.Cluster
	stop    func()
}

func withFixture(t *testing.T, test func(t *testing.T, f fixture)) {
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		defer network.Close()
		ln, err := network.Host("redis").Listen(t.Context(), address)
		require.NoError(t, err)
		sockets := &proxy.Sockets{Clients: []proxy.Socket{{Listener: ln, Address: "container:6379", AnyHost: true}}}

		ctx, cancel := context.WithCancel(t.Context())
		cluster := understudytest.NewCluster(t)
		done := make(chan error, 1)
		go func() {
			defer close(done)
			done <- Run(ctx, cluster, sockets, proxy.Options{Memory: proxy.MinMemory, OpenFiles: 1024})
		}()

		f := fixture{t, network.Host("app"), cluster, func() {
			cancel()
			require.NoError(t, <-done)
		}}
		defer f.stop()
		test(t, f)
	})
}

// redis returns the first line of the reply to an inline command.
func (f fixture) redis(command string) string {
	conn, err := f.host.Dial(f.t.Context(), "tcp", address)
	require.NoError(f.t, err)
	defer conn.Close()

	_, err = fmt.Fprint(conn, command, "\r\n")
	require.NoError(f.t, err)
	line, err := bufio.NewReader(conn).ReadString('\n')
	require.NoError(f.t, err)
	return strings.TrimSpace(line)
}

// http returns the body of the response to a request that must succeed.
func (f fixture) http(method, path, body string) string {
	request, err := http.NewRequestWithContext(f.t.Context(), method, "http://"+address+path, strings.NewReader(body))
	require.NoError(f.t, err)
	response, err := (&http.Transport{DialContext: f.host.Dial, DisableKeepAlives: true}).RoundTrip(request)
	require.NoError(f.t, err)
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	require.NoError(f.t, err)
	require.Less(f.t, response.StatusCode, 300, "%s", text)
	return string(text)
}

func TestRun_ServesAllClientsOnOnePort(t *testing.T) {
	withFixture(t, func(t *testing.T, f fixture) {
		require.Equal(t, ":0", f.redis("DBSIZE"))
		require.Equal(t, "+OK", f.redis("SET email ada"))
		require.Equal(t, "ada", f.http(http.MethodGet, "/v1/kv/email", ""))
		require.Contains(t, f.http(http.MethodGet, "/v1/state?from=standby", ""), "ada")
		require.Contains(t, f.http(http.MethodPost, "/v3/kv/range", `{"key": "ZW1haWw="}`), "YWRh")

		dial := func(ctx context.Context, network, target string) (net.Conn, error) {
			require.Equal(t, address, target)
			return f.host.Dial(ctx, network, target)
		}
		library, err := understudy.Open(understudy.Options{Monitors: []string{address}, Dial: dial})
		require.NoError(t, err)
		defer library.Close()
		entry, err := library.Get(t.Context(), "email")
		require.NoError(t, err)
		require.Equal(t, "ada", string(entry.Value))

		f.http(http.MethodPost, "/v1/maps", `{"name": "orders"}`)
		f.http(http.MethodPut, "/v1/maps/orders/kv/a", "1")

		// The library's connections outlast every HTTP timeout, but do not delay the shutdown.
		time.Sleep(3 * time.Minute)
		start := time.Now()
		require.Equal(t, "+OK", f.redis("FLUSHALL"))
		_, err = library.Get(t.Context(), "email")
		require.ErrorIs(t, err, understudy.ErrNotFound)
		f.stop()
		require.Less(t, time.Since(start), time.Second)
	})
}

func TestRun_EvictsOnlyFromCache(t *testing.T) {
	withFixture(t, func(t *testing.T, f fixture) {
		_, err := f.cluster.Client().Update(collection.WithRawAccess(t.Context()), map[string]*string{redisformat.CacheKey(1): new("1048576")})
		require.NoError(t, err)
		call := func(database int, args string) string {
			return f.redis(fmt.Sprintf(`EVAL "redis.call('SELECT', %d) return redis.call(%s)" 0`, database, args))
		}

		for database := range 3 {
			for key := range 12 {
				require.Equal(t, "+OK", call(database, fmt.Sprintf("'SET', %d, string.rep('x', 100000)", key)))
			}
		}

		require.Equal(t, ":0", call(1, "'EXISTS', 0, 1"))
		require.Equal(t, ":2", call(1, "'EXISTS', 2, 11"))
		require.Equal(t, ":2", call(0, "'EXISTS', 0, 1"))
		require.Equal(t, ":2", call(2, "'EXISTS', 0, 1"))
		require.Regexp(t, `"evicted": ?2\b`, f.http(http.MethodGet, "/v1/maps/default", ""))
	})
}

func TestRun_InjectsFaults(t *testing.T) {
	withFixture(t, func(t *testing.T, f fixture) {
		inject := func(fault string) { f.http(http.MethodPost, "/v1/faults/"+fault, "") }

		inject("failover")
		require.Equal(t, ":1", f.redis("INCR count"))
		inject("lose-answer")
		require.Equal(t, ":2", f.redis("INCR count"))

		inject("hang-after-write")
		reply := make(chan string, 1)
		go func() { reply <- f.redis("INCR count") }()
		time.Sleep(time.Minute)
		require.Empty(t, reply)

		inject("resume")
		require.Equal(t, ":3", <-reply)
		require.Equal(t, ":4", f.redis("INCR count"))
	})
}
