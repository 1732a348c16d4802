package redis

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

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
func (l *redisLoad) add(c framework.RedisClient, command []string) {
	require.Equal(l.t, "0", c.Do("EXISTS", "warm-up")) // The proxy has found the primary.
	l.wg.Go(func() {
		for l.ctx.Err() == nil {
			start := time.Now()
			reply := c.Do(command...)

			l.mu.Lock()
			l.replies[reply]++
			l.longest = max(l.longest, time.Since(start))
			l.mu.Unlock()
			if framework.IsRedisError(reply) {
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
		require.False(l.t, framework.IsRedisError(reply), reply)
		require.Equal(l.t, 1, times, "count %s", reply)
	}
}

// Four proxies run scripts and simple increments on one key. Without intents, the distant one would starve.
func TestRedis_SharesHotKeyAmongProxies(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		proxies := c.Clients.StartProxies(nearProxy, nearProxy, nearProxy, farProxy)
		hot, other := newRedisLoad(t), newRedisLoad(t)
		for _, p := range proxies {
			hot.add(p.Redis(), limiterCommand("hot"))
			hot.add(p.Redis(), limiterCommand("hot"))
			hot.add(p.Redis(), []string{"INCR", "hot"})
		}
		other.add(proxies[3].Redis(), limiterCommand("other"))

		time.Sleep(testsize.Choose(t, 600*time.Millisecond, 3*time.Second))
		hot.stop()
		other.stop()

		require.Less(t, hot.longest, 250*time.Millisecond)
		require.Less(t, other.longest, 50*time.Millisecond)
		require.Equal(t, strconv.Itoa(len(hot.replies)), proxies[0].Redis().Do("GET", "hot"))
	})
}

func TestRedis_OutlivesProxyWithIntent(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		time.Sleep(framework.LevelPropagationTime)
		c.Admin.MustSend(http.MethodPatch, wire.PathConfig, `{"offers_disabled":true}`) // Only a proxy places intents.
		proxies := c.Clients.StartProxies(nearProxy, farProxy)
		survivors, doomed := newRedisLoad(t), newRedisLoad(t)
		survivors.add(proxies[0].Redis(), []string{"INCR", "hot"})
		doomed.add(proxies[1].Redis(), limiterCommand("hot"))

		// Only the distant proxy has conflicts, so the first intent is its own.
		hasIntent := func() bool {
			return strings.Contains(
				string(c.HTTP.Send(http.MethodGet, framework.MonitorAt(framework.MonitorName)+"/v1/state", "").Body),
				"understudy-redis/reservation/",
			)
		}
		for start := time.Now(); !hasIntent(); {
			require.Less(t, time.Since(start), time.Second)
		}
		c.Net.PowerOff(proxies[1].Host)

		time.Sleep(400 * time.Millisecond)
		survivors.stop()
		require.Greater(t, survivors.longest, 200*time.Millisecond, "the proxy held no intent")
		require.Less(t, survivors.longest, 300*time.Millisecond)
	})
}

func TestRedis_RequiresLocalPassword(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("k", "secret")
		redis := c.Clients.StartProxies(nearProxy)[0].AnonymousRedis()
		time.Sleep(10 * time.Second) // as in a pool

		require.Regexp(t, "^-NOAUTH ", redis.Do("GET", "k"))
		require.Regexp(t, "^-WRONGPASS ", redis.Do("AUTH", framework.ProxyPassword[1:]))
		require.Equal(t, []string{"OK", "secret"}, redis.Pipeline([]string{"AUTH", "anyone", framework.ProxyPassword}, []string{"GET", "k"}))
	})
}

// On a full map, only the commands that need more space fail, even within one pipeline.
func TestRedis_ReportsFullMap(t *testing.T) {
	t.Parallel()
	limited := func(_ string, o *appnode.Options) { o.MaxBytes = 1 << 20 }
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
		redis := c.Clients.StartProxies(nearProxy)[0].Redis()
		large := strings.Repeat("v", 1<<20+protocol.MemoryReserve/2-8<<10)
		require.Equal(t, "OK", redis.Do("SET", "large", large))

		replies := redis.Pipeline([]string{"INCR", "a"}, []string{"SET", "b", large[:10<<10]}, limiterCommand("a"))
		require.Regexp(t, `^\[1 -OOM .* 2\]$`, fmt.Sprint(replies))
	})
}

func TestRedis_MetricsCountCommands(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName)
		reads := slices.Repeat([][]string{{"GET", "k"}}, 5)
		p.Redis().Pipeline(reads...)

		c.Admin.MustSend(http.MethodDelete, "/v1/users/shop", "")
		time.Sleep(100 * time.Millisecond)
		p.Redis().Pipeline(reads...)

		metrics := string(p.Request(http.MethodGet, "/metrics", "").Body)

		// Depending on the links' delays, one of the proxy's own probes has failed too.
		probes := strings.Count(metrics, "understudy_proxy_requests_failed_total 6\n")
		require.Contains(t, metrics, fmt.Sprintf("understudy_proxy_request_duration_seconds_count %d\n", 10+probes))
		require.Contains(t, metrics, fmt.Sprintf("understudy_proxy_requests_failed_total %d\n", 5+probes))
		require.Contains(t, metrics, `understudy_proxy_redis_rejections_total{code="UNAVAILABLE",command="get"} 5`)
	})
}

func TestRedis_MetricsCountOversizedEvictions(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.DeclareCache(protocol.DefaultMapName, 1, 1048576)
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName)

		overlong := strings.Repeat("k", kv.MaxKey+1)
		require.Equal(t, []string{"OK", "OK"}, p.Redis().Pipeline([]string{"SELECT", "1"}, []string{"SET", overlong, "v"}))

		metrics := string(p.Request(http.MethodGet, "/metrics", "").Body)
		require.Contains(t, metrics, "understudy_proxy_redis_oversized_evictions_total 1\n")
	})
}

// Both nodes lose power while writes of every kind are in flight, for longer than the cluster remembers a write otherwise.
func TestRedis_AppliesWritesOnceThroughLongOutage(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		p := c.Clients.StartProxies(farProxy)[0]
		loads := map[string]*redisLoad{"simple": newRedisLoad(t), "script": newRedisLoad(t)}
		for range 4 {
			loads["simple"].add(p.Redis(), []string{"INCR", "simple"})
			loads["script"].add(p.Redis(), limiterCommand("script"))
		}

		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		time.Sleep(testsize.Choose(t, 15*time.Second, 11*time.Minute))
		for _, load := range loads {
			load.cancel()
		}
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")

		for key, load := range loads {
			load.stop()
			require.Equal(t, strconv.Itoa(len(load.replies)), p.Redis().Do("GET", key))
		}
	})
}

// 600 clients of three proxies push to one list about twice a second. A delay makes all of them late together.
func TestRedis_RegainsRateOnHotKey(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)
	for name, disturb := range map[string]func(*framework.Cluster){
		"slow commits": func(c *framework.Cluster) {
			for i := range 3 {
				c.Network.SetProxyDistance(fmt.Sprint("web", i+1), 200*time.Millisecond)
				defer c.Network.SetProxyDistance(fmt.Sprint("web", i+1), farProxy)
			}
			time.Sleep(15 * time.Second)
		},
		"dead proxy's intent": func(c *framework.Cluster) {
			intent := kv.Op{Kind: kv.OpPut, Key: "understudy-redis/reservation/ef46db3751d8e999/0", TTL: 3 * time.Second}
			c.Clients.Backup().Do(protocol.DefaultMapName, intent)
			time.Sleep(3 * time.Second)
		},
		"failover": func(c *framework.Cluster) {
			primary, _ := c.Roles()
			c.Nodes.PowerOff(primary)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				proxies := c.Clients.StartProxies(farProxy, farProxy, farProxy)

				var pushes atomic.Int64
				var clients sync.WaitGroup
				defer clients.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				for i := range 600 {
					client := proxies[i%3].Redis()
					clients.Go(func() {
						for wake.Sleep(ctx, rand.N(time.Second)) == nil {
							require.NotContains(t, client.Do("LPUSH", "jobs", "job"), "-")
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
