package integration

import (
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/kv/redisformat"
)

// Two proxies write ten times the nodes' budget into a cache that is declared larger than the nodes. In the meantime, one
// primary crashes and the next freezes.
func TestRedisCache_ProtectsOtherKeysThroughFailovers(t *testing.T) {
	t.Parallel()
	skipInShortSuite(t)
	const budget = 6 << 20
	const rounds = 10 * budget / 2 / cacheRoundBytes

	limited := func(_ string, o *appnode.Options) { o.AllMapsBytes = budget }
	withCluster(t, clusterOptions{nodes: 2, secret: true, node: limited}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.mustPut(redisformat.CacheKey(1), strconv.Itoa(2*budget))
		proxies := c.startProxies(nearProxy, farProxy)

		var writers sync.WaitGroup
		defer writers.Wait()
		for i, p := range proxies {
			writers.Go(func() { fillCache(t, p, i, rounds) })
		}

		for _, fault := range []func(string){c.crash, c.freeze} {
			time.Sleep(3 * time.Second)
			primary, _ := c.roles()
			fault(primary)
			time.Sleep(1500 * time.Millisecond)
			c.revive(primary)
			c.waitMaps("both replicas are in sync", fullyReplicated)
		}
		writers.Wait()

		require.Equal(t, strconv.Itoa(2*rounds), proxies[0].redis().do("DBSIZE"))
		require.Equal(t, []string{"OK", "0"}, proxies[0].redis().pipeline([]string{"SELECT", "1"}, []string{"EXISTS", "hash:0:0"}))
		requireStatus(c, "HEALTHY")
	})
}

const (
	cacheFields     = 50
	cacheRoundBytes = 2 * cacheFields * 1000
)

// fillCache writes a session to database 0 in each round, and strings and a paged hash to database 1.
func fillCache(t *testing.T, p localProxy, writer, rounds int) {
	const wideScript = `local keys = {} for i = 1, 4200 do keys[i] = 'text:' .. ARGV[1] .. ':' .. i end return redis.call('DEL', unpack(keys))`
	value := strings.Repeat("v", 1000)
	sessions, cache := p.redis(), p.redis()
	cache.do("SELECT", "1")

	for round := range rounds {
		id := fmt.Sprint(writer, ":", round)
		texts, hash := []string{"MSET"}, []string{"HSET", "hash:" + id}
		for i := range cacheFields {
			texts = append(texts, fmt.Sprint("text:", id, ":", i+1), value)
			hash = append(hash, strconv.Itoa(i), value)
		}
		require.Equal(t, "OK", sessions.do("SET", "session:"+id, "ada"))
		require.Equal(t, []string{"OK", strconv.Itoa(cacheFields)}, cache.pipeline(texts, hash))

		// Hashes of about this age are being evicted.
		fields := cache.do("HKEYS", fmt.Sprint("hash:", writer, ":", round-15-round%15))
		require.Contains(t, []int{0, cacheFields}, len(strings.Fields(fields)), fields)

		if round%40 == 0 {
			require.NotContains(t, cache.do("EVAL", wideScript, "0", id), "-")
		}
		time.Sleep(30 * time.Millisecond)
	}
}
