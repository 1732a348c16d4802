package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
)

// redisClient is a Redis client that never retries.
type redisClient struct {
	conn   net.Conn // for deadlines and disconnects
	client redis.Conn
}

// testDeadlineConn keeps the deadlines that a test has set, which redigo would clear before each command.
type testDeadlineConn struct{ net.Conn }

func (testDeadlineConn) SetReadDeadline(time.Time) error  { return nil }
func (testDeadlineConn) SetWriteDeadline(time.Time) error { return nil }

// redis connects a client on the proxy's host, and logs it in.
func (p localProxy) redis() redisClient {
	c := p.anonymousRedis()
	require.Equal(p.t, "OK", c.do("AUTH", proxyPassword))
	return c
}

func (p localProxy) anonymousRedis() redisClient {
	conn, err := p.net.Host(p.host).Dial(p.t.Context(), "tcp", p.host+":7379")
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = conn.Close() })
	return redisClient{conn, redis.NewConn(testDeadlineConn{conn}, 0, 0)}
}

func (c redisClient) do(args ...string) string { return c.pipeline(args)[0] }

// send sends the commands without waiting for replies. It ignores errors, because a broken connection fails the read too.
func (c redisClient) send(commands ...[]string) {
	for _, words := range commands {
		_ = c.client.Send(words[0], redis.Args{}.AddFlat(words[1:])...)
	}
	_ = c.client.Flush()
}

// pipeline sends the commands and returns their replies. A reply is a text or number, "nil", the elements of an array
// separated by spaces, or an error that begins with "-".
func (c redisClient) pipeline(commands ...[]string) []string {
	c.send(commands...)
	replies := make([]string, len(commands))
	for i := range replies {
		replies[i] = c.read()
	}
	return replies
}

// read returns the next reply. A timeout closes the connection.
func (c redisClient) read() string {
	reply, err := c.client.Receive()
	if err != nil {
		return formatRedisReply(err)
	}
	return formatRedisReply(reply)
}

func formatRedisReply(reply any) string {
	switch reply := reply.(type) {
	case nil:
		return "nil"
	case error:
		return "-" + reply.Error()
	case []byte:
		return string(reply)
	case []any:
		elements := make([]string, len(reply))
		for i, element := range reply {
			elements[i] = formatRedisReply(element)
		}
		return strings.Join(elements, " ")
	}
	return fmt.Sprint(reply)
}

func isRedisError(reply string) bool { return strings.HasPrefix(reply, "-") }

const (
	nearProxy = 150 * time.Microsecond
	farProxy  = nearProxy + 2*time.Millisecond
)

func limiterCommand(key string) []string {
	const script = `local n = redis.call('INCR', KEYS[1]); if n == 1 then redis.call('EXPIRE', KEYS[1], 3600) end; return n`
	return []string{"EVAL", script, "1", key}
}

// redisLoad sends commands that each return the next count of a key.
type redisLoad struct {
	t      *testing.T
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	replies map[string]int
	longest time.Duration
}

func newRedisLoad(t *testing.T) *redisLoad {
	l := &redisLoad{t: t, replies: map[string]int{}}
	l.ctx, l.cancel = context.WithCancel(t.Context())
	return l
}

// add starts a client that repeats a command without pausing.
func (l *redisLoad) add(c redisClient, command []string) {
	require.Equal(l.t, "0", c.do("EXISTS", "warm-up")) // The proxy has found the primary.
	l.wg.Go(func() {
		for l.ctx.Err() == nil {
			start := time.Now()
			reply := c.do(command...)

			l.mu.Lock()
			l.replies[reply]++
			l.longest = max(l.longest, time.Since(start))
			l.mu.Unlock()
			if isRedisError(reply) {
				return
			}
		}
	})
}

// stop checks that no command failed and that no count was returned twice.
func (l *redisLoad) stop() {
	l.cancel()
	l.wg.Wait()

	l.t.Logf("%d commands, longest wait %s", len(l.replies), l.longest)
	require.NotEmpty(l.t, l.replies)
	for reply, times := range l.replies {
		require.False(l.t, isRedisError(reply), reply)
		require.Equal(l.t, 1, times, "count %s", reply)
	}
}

// Four proxies run scripts and simple increments on one key. Without reservations, the distant one would starve.
func TestRedis_SharesHotKeyAmongProxies(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		proxies := c.startProxies(nearProxy, nearProxy, nearProxy, farProxy)
		hot, other := newRedisLoad(t), newRedisLoad(t)
		for _, p := range proxies {
			hot.add(p.redis(), limiterCommand("hot"))
			hot.add(p.redis(), limiterCommand("hot"))
			hot.add(p.redis(), []string{"INCR", "hot"})
		}
		other.add(proxies[3].redis(), limiterCommand("other"))

		time.Sleep(testsize.Choose(600*time.Millisecond, 3*time.Second))
		hot.stop()
		other.stop()

		require.Less(t, hot.longest, 250*time.Millisecond)
		require.Less(t, other.longest, 50*time.Millisecond)
		require.Equal(t, strconv.Itoa(len(hot.replies)), proxies[0].redis().do("GET", "hot"))
	})
}

func TestRedis_OutlivesProxyWithReservation(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		proxies := c.startProxies(nearProxy, farProxy)
		survivors, doomed := newRedisLoad(t), newRedisLoad(t)
		survivors.add(proxies[0].redis(), []string{"INCR", "hot"})
		doomed.add(proxies[1].redis(), limiterCommand("hot"))

		// Only the distant proxy has conflicts, so the first reservation is its own.
		isReserved := func() bool {
			return strings.Contains(string(c.http.send(http.MethodGet, monitorAt(monitorName)+"/v1/state", "").body), "understudy-redis/reservation/")
		}
		for start := time.Now(); !isReserved(); {
			require.Less(t, time.Since(start), time.Second)
		}
		c.net.PowerOff(proxies[1].host)

		time.Sleep(400 * time.Millisecond)
		survivors.stop()
		require.Greater(t, survivors.longest, 200*time.Millisecond, "the proxy held no reservation")
		require.Less(t, survivors.longest, 300*time.Millisecond)
	})
}

func TestRedis_RequiresLocalPassword(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.mustPut("k", "secret")
		redis := c.startProxies(nearProxy)[0].anonymousRedis()
		time.Sleep(10 * time.Second) // as in a pool

		require.Regexp(t, "^-NOAUTH ", redis.do("GET", "k"))
		require.Regexp(t, "^-WRONGPASS ", redis.do("AUTH", proxyPassword[1:]))
		require.Equal(t, []string{"OK", "secret"}, redis.pipeline([]string{"AUTH", "anyone", proxyPassword}, []string{"GET", "k"}))
	})
}

// On a full map, only the commands that need more space fail, even within one pipeline.
func TestRedis_ReportsFullMap(t *testing.T) {
	t.Parallel()
	limited := func(_ string, o *appnode.Options) { o.MaxBytes = 1 << 20 }
	withCluster(t, clusterOptions{nodes: 2, secret: true, node: limited}, func(t *testing.T, c *cluster) {
		redis := c.startProxies(nearProxy)[0].redis()
		large := strings.Repeat("v", 1<<20-8<<10)
		require.Equal(t, "OK", redis.do("SET", "large", large))

		replies := redis.pipeline([]string{"INCR", "a"}, []string{"SET", "b", large[:10<<10]}, limiterCommand("a"))
		require.Regexp(t, `^\[1 -OOM .* 2\]$`, fmt.Sprint(replies))
	})
}

func TestRedis_MetricsCountCommands(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		p := c.startProxy(c.loginFile("shop", ""), protocol.DefaultMapName)
		reads := slices.Repeat([][]string{{"GET", "k"}}, 5)
		p.redis().pipeline(reads...)

		c.mustAdmin(http.MethodDelete, "/v1/users/shop", "")
		time.Sleep(100 * time.Millisecond)
		p.redis().pipeline(reads...)

		metrics := string(p.request(http.MethodGet, "/metrics", "").body)

		// Depending on the links' delays, one of the proxy's own probes has failed too.
		probes := strings.Count(metrics, "understudy_proxy_requests_failed_total 6\n")
		require.Contains(t, metrics, fmt.Sprintf("understudy_proxy_request_duration_seconds_count %d\n", 10+probes))
		require.Contains(t, metrics, fmt.Sprintf("understudy_proxy_requests_failed_total %d\n", 5+probes))
		require.Contains(t, metrics, `understudy_proxy_redis_rejections_total{code="UNAVAILABLE",command="get"} 5`)
	})
}

func TestRedis_MetricsCountOversizedEvictions(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.mustPut(redisformat.CacheKey(1), "1048576")
		p := c.startProxy(c.loginFile("shop", ""), protocol.DefaultMapName)

		overlong := strings.Repeat("k", kv.MaxKey+1)
		require.Equal(t, []string{"OK", "OK"}, p.redis().pipeline([]string{"SELECT", "1"}, []string{"SET", overlong, "v"}))

		metrics := string(p.request(http.MethodGet, "/metrics", "").body)
		require.Contains(t, metrics, "understudy_proxy_redis_oversized_evictions_total 1\n")
	})
}

// Both nodes lose power while writes of every kind are in flight, for longer than the cluster remembers a write otherwise.
func TestRedis_AppliesWritesOnceThroughLongOutage(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		p := c.startProxies(farProxy)[0]
		loads := map[string]*redisLoad{"simple": newRedisLoad(t), "script": newRedisLoad(t)}
		for range 4 {
			loads["simple"].add(p.redis(), []string{"INCR", "simple"})
			loads["script"].add(p.redis(), limiterCommand("script"))
		}

		c.powerOff("app1")
		c.powerOff("app2")
		time.Sleep(testsize.Choose(15*time.Second, 11*time.Minute))
		for _, load := range loads {
			load.cancel()
		}
		c.start("app1")
		c.start("app2")

		for key, load := range loads {
			load.stop()
			require.Equal(t, strconv.Itoa(len(load.replies)), p.redis().do("GET", key))
		}
	})
}

// 600 clients of three proxies push to one list about twice a second. A delay makes all of them late together.
func TestRedis_RegainsRateOnHotKey(t *testing.T) {
	t.Parallel()
	skipInShortSuite(t)
	for name, disturb := range map[string]func(*cluster){
		"slow commits": func(c *cluster) {
			for i := range 3 {
				c.setProxyDistance(fmt.Sprint("web", i+1), 200*time.Millisecond)
				defer c.setProxyDistance(fmt.Sprint("web", i+1), farProxy)
			}
			time.Sleep(15 * time.Second)
		},
		"dead proxy's reservation": func(c *cluster) {
			c.mustAdmin(http.MethodPut, "/v1/kv/understudy-redis/reservation/ef46db3751d8e999/0?ttl=3s", "x")
			time.Sleep(3 * time.Second)
		},
		"failover": func(c *cluster) {
			primary, _ := c.roles()
			c.powerOff(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				proxies := c.startProxies(farProxy, farProxy, farProxy)

				var pushes atomic.Int64
				var clients sync.WaitGroup
				defer clients.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				for i := range 600 {
					client := proxies[i%3].redis()
					clients.Go(func() {
						for wake.Sleep(ctx, rand.N(time.Second)) == nil {
							require.NotContains(t, client.do("LPUSH", "jobs", "job"), "-")
							pushes.Add(1)
						}
					})
				}
				rateAfter := func(d time.Duration) int64 {
					time.Sleep(d)
					pushes.Store(0)
					time.Sleep(time.Second)
					return pushes.Load()
				}

				before := rateAfter(time.Second)
				disturb(c)
				after := rateAfter(4 * time.Second)
				t.Logf("%d pushes a second before, and %d after", before, after)
				require.Greater(t, before, int64(1000))
				require.Greater(t, after, before*8/10)
			})
		})
	}
}
