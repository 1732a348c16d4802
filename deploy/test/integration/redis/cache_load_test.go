package redis

import (
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
)

// Two proxies write ten times the nodes' budget into a cache that is declared larger than the nodes. In the meantime, one
// primary crashes and the next freezes.
func TestRedisCache_ProtectsOtherKeysThroughFailovers(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)
	const budget = 6 << 20
	const rounds = 10 * budget / 2 / cacheRoundBytes

	limited := func(_ string, o *appnode.Options) { o.AllMapsBytes = budget }
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Clients.DeclareCache(protocol.DefaultMapName, 1, 2*budget)
		proxies := c.Clients.StartProxies(nearProxy, farProxy)

		var writers sync.WaitGroup
		defer writers.Wait()
		for i, p := range proxies {
			writers.Go(func() { fillCache(t, p, i, rounds) })
		}

		for _, fault := range []func(string){c.Nodes.Crash, c.Freeze} {
			time.Sleep(3 * time.Second)
			primary, _ := c.Roles()
			fault(primary)
			time.Sleep(1500 * time.Millisecond)
			c.Revive(primary)
			c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
		}
		writers.Wait()

		require.Equal(t, strconv.Itoa(2*rounds), proxies[0].Redis().Do("DBSIZE"))
		require.Equal(t, []string{"OK", "0"}, proxies[0].Redis().Pipeline([]string{"SELECT", "1"}, []string{"EXISTS", "hash:0:0"}))
		c.RequireStatus("HEALTHY")
	})
}

const (
	cacheFields     = 50
	cacheRoundBytes = 2 * cacheFields * 1000
)

// fillCache writes a session to database 0 in each round, and strings and a paged hash to database 1.
func fillCache(t *testing.T, p framework.LocalProxy, writer, rounds int) {
	const wideScript = `local keys = {} for i = 1, 4200 do keys[i] = 'text:' .. ARGV[1] .. ':' .. i end return redis.call('DEL', unpack(keys))`
	value := strings.Repeat("v", 1000)
	sessions, cache := p.Redis(), p.Redis()
	cache.Do("SELECT", "1")

	for round := range rounds {
		id := fmt.Sprint(writer, ":", round)
		texts, hash := []string{"MSET"}, []string{"HSET", "hash:" + id}
		for i := range cacheFields {
			texts = append(texts, fmt.Sprint("text:", id, ":", i+1), value)
			hash = append(hash, strconv.Itoa(i), value)
		}
		require.Equal(t, "OK", sessions.Do("SET", "session:"+id, "ada"))
		require.Equal(t, []string{"OK", strconv.Itoa(cacheFields)}, cache.Pipeline(texts, hash))

		// Hashes of about this age are being evicted.
		fields := cache.Do("HKEYS", fmt.Sprint("hash:", writer, ":", round-15-round%15))
		require.Contains(t, []int{0, cacheFields}, len(strings.Fields(fields)), fields)

		if round%40 == 0 {
			require.NotContains(t, cache.Do("EVAL", wideScript, "0", id), "-")
		}
		time.Sleep(30 * time.Millisecond)
	}
}
