package redis

import (
	"cmp"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// doImmediately is like do, but requires that the command does not wait for the cluster.
func doImmediately(c framework.RedisClient, t *testing.T, args ...string) string {
	t.Helper()
	start := time.Now()
	reply := c.Do(args...)
	require.Less(t, time.Since(start), 10*time.Millisecond)
	return reply
}

func TestRedisPing_WaitsOrFailsAsReadsDo(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		login := c.Admin.LoginFile("shop", "")
		proxies := []framework.LocalProxy{c.Clients.StartProxy(login, protocol.DefaultMapName), c.Clients.StartProxyOn("web2", login, protocol.DefaultMapName)}
		idle, busy := proxies[0].Redis(), proxies[1].Redis()
		require.Equal(t, "OK", busy.Do("SET", "a", "1"))
		requirePongsFor := func(d time.Duration) {
			for start := time.Now(); time.Since(start) < d; time.Sleep(50 * time.Millisecond) {
				require.Equal(t, "PONG", doImmediately(idle, t, "PING"))
			}
		}

		primary, standby := c.Roles()
		c.Nodes.PowerOff(primary)
		requirePongsFor(2200 * time.Millisecond)

		c.Nodes.Crash(standby)
		busy.Send([]string{"GET", "a"})
		requirePongsFor(routing.DefaultRequestTimeout - 100*time.Millisecond)

		time.Sleep(1200 * time.Millisecond)
		require.Contains(t, string(proxies[0].Request(http.MethodGet, "/metrics", "").Body), "requests_failed_total 1\n")
		pong := make(chan string, 1)
		go func() { pong <- proxies[0].Redis().Do("PING") }()

		// INFO still works, without the figures that it no longer knows.
		time.Sleep(5 * time.Second)
		info := doImmediately(idle, t, "INFO")
		require.Contains(t, info, "role:master")
		require.NotRegexp(t, "db0|used_memory", info)

		require.Empty(t, pong)
		c.Revive(primary)
		c.Nodes.Start(standby)
		c.WaitInSync(primary, standby)
		require.Equal(t, "1", idle.Do("GET", "a"))
		require.Equal(t, "1", busy.Read())
		require.Equal(t, "PONG", <-pong)
		time.Sleep(10 * time.Millisecond)
		require.Equal(t, "PONG", idle.Do("PING"))

		c.Admin.MustSend(http.MethodDelete, "/v1/users/shop", "")
		time.Sleep(routing.DefaultRequestTimeout + time.Second)
		require.Contains(t, doImmediately(idle, t, "PING"), "login")
		require.Contains(t, idle.Do("RPUSH", "q", "a"), "login")
	})
}

// The login covers only its own map, which shares the nodes' memory with another.
func TestRedisInfo_ReportsKeysAndMemory(t *testing.T) {
	t.Parallel()
	for name, limits := range map[string]struct{ each, all int64 }{"shared": {0, 8 << 20}, "own": {1 << 20, 8 << 20}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			limited := func(_ string, o *appnode.Options) { o.MaxBytes, o.AllMapsBytes = limits.each, limits.all }
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
				c.Admin.CreateMap("shop")
				c.Clients.MustPut("other", strings.Repeat("v", 100<<10))

				redis := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop").Redis()
				redis.Do("MSET", "a", "1", "z", "2")
				redis.Do("RPUSH", "paged", strings.Repeat("v", 50<<10), strings.Repeat("v", 50<<10))
				for _, database := range []string{"1", "15"} {
					redis.Do("SELECT", database)
					redis.Do("SET", "a", "1", "EX", "600")
				}
				time.Sleep(6 * time.Second)

				const keyspace = "# Keyspace\r\ndb0:keys=3,expires=0,avg_ttl=0\r\n" +
					"db1:keys=1,expires=1,avg_ttl=0\r\ndb15:keys=1,expires=1,avg_ttl=0\r\n"
				require.Contains(t, doImmediately(redis, t, "INFO"), keyspace)
				require.Equal(t, keyspace, redis.Do("INFO", "keyspace")) // This one waits for a new count.

				sizes := map[string]int64{}
				for _, m := range c.HTTP.Cluster().Maps {
					sizes[m.Name] = m.Size.Bytes
				}
				maxMemory := limits.each
				if limits.each == 0 { // The nodes' budget also covers the other map and the two TTLs.
					maxMemory = limits.all - sizes["default"] - 2*48
				}
				require.Subset(t, strings.Fields(redis.Do("INFO", "memory")),
					[]string{fmt.Sprint("used_memory:", sizes["shop"]), fmt.Sprint("maxmemory:", maxMemory)})
			})
		})
	}
}

// Sessions fill a map until the first OOM. INFO and the status must then agree that it is full.
func TestRedisInfo_ReachesMaxmemoryAtFirstOOM(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const limit = 24 << 10
	for name, test := range map[string]struct {
		maxBytes  int64
		smallNode string
		isDown    bool
	}{
		"max-bytes":             {maxBytes: limit},
		"small primary":         {smallNode: "app1"},
		"small standby is down": {smallNode: "app2", isDown: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			limited := func(node string, o *appnode.Options) {
				o.MaxBytes = test.maxBytes
				if node == test.smallNode {
					o.AllMapsBytes = limit
				}
			}
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
				c.Admin.CreateMap("shop")
				c.Clients.MustPut("other", strings.Repeat("v", limit/4))
				redis := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop").Redis()
				time.Sleep(6 * time.Second)
				available := cmp.Or(test.maxBytes, limit-c.AllMaps()["default"].Size.Bytes)
				require.Contains(t, strings.Fields(redis.Do("INFO", "memory")), fmt.Sprint("maxmemory:", available))

				if test.isDown {
					c.Nodes.Crash(test.smallNode)
				}
				reply := "OK"
				for i := 0; reply == "OK" && i < 1000; i++ {
					reply = redis.Do("SET", fmt.Sprintf("session:%032d", i), strings.Repeat("v", 2000), "EX", "3600")
				}
				require.Contains(t, reply, "OOM")
				time.Sleep(6 * time.Second)

				capacity, _ := wire.FullestCapacity(c.HTTP.Cluster().Maps)
				require.Equal(t, test.smallNode, capacity.Node)
				require.EqualValues(t, limit, capacity.Limit)
				require.InEpsilon(t, limit+protocol.MemoryReserve/2, capacity.Used, 0.01)
				size := c.AllMaps()["shop"].Size.Bytes
				require.Subset(t, strings.Fields(redis.Do("INFO", "memory")),
					[]string{fmt.Sprint("used_memory:", size), fmt.Sprint("maxmemory:", size)})
			})
		})
	}
}

// Flushed keys that exceed the history stay in memory until the next write to their map, but limit only the other maps.
func TestRedisInfo_UsedMemoryFallsAfterFlush(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const valueBytes = 512 << 10
	small := func(_ string, o *appnode.Options) { o.Memory = 256 << 20 }
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: small}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("shop")
		redis := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop").Redis()
		for i := range c.HTTP.Cluster().Nodes[0].Memory.History/valueBytes + 4 {
			require.Equal(t, "OK", redis.Do("SET", fmt.Sprint(i), strings.Repeat("v", valueBytes)))
		}

		require.Equal(t, "OK", redis.Do("FLUSHALL"))
		time.Sleep(6 * time.Second)

		node, _ := wire.FullestCapacity(c.HTTP.Cluster().Maps)
		require.Greater(t, node.Deleted, int64(valueBytes))
		require.Contains(t, strings.Fields(redis.Do("INFO", "memory")), fmt.Sprint("used_memory:", node.Used-node.Deleted))
	})
}
