package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// cachedKey returns a key of database 1.
func cachedKey(i int) string { return fmt.Sprintf("understudy-redis/db1/key/%064d", i) }

// soleCache returns the status of the default map's only cache.
func soleCache(c *cluster, primary string) wire.CacheStatus {
	c.t.Helper()
	var status wire.MapStatus
	require.NoError(c.t, json.Unmarshal(c.http.send(http.MethodGet, address(primary)+"/v1/maps/default", "").body, &status))
	require.Len(c.t, status.Size.Caches, 1)
	return status.Size.Caches[0]
}

// The deletions take the link several seconds, so the standby would be removed if they were written all together.
func TestCache_KeepsStandbyWhenLimitIsLowered(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withLargeSegments(), func(t *testing.T, c *cluster) {
		const keys, limit = 200_000, 500_000
		lib := c.library()
		defer lib.Close()
		primary, _ := c.roles()

		c.mustPut(redisformat.CacheKey(1), strconv.Itoa(1<<30))
		for first := 0; first < keys; first += 1000 {
			var txn kv.Txn
			for i := range 1000 {
				txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: cachedKey(first + i)})
			}
			_, err := lib.Txn(t.Context(), txn)
			require.NoError(t, err)
		}
		require.Equal(t, keys, soleCache(c, primary).Keys)

		version := c.mapStatus().Version
		c.limitBandwidth(slowLinkRate)
		c.mustPut(redisformat.CacheKey(1), strconv.Itoa(limit))

		start := time.Now()
		c.mustPut("session", "v")
		require.Less(t, time.Since(start), time.Second, "the write waited for the evictions")

		c.eventually("the cache fits", func() bool { return soleCache(c, primary).Bytes <= limit })
		require.Equal(t, version, c.mapStatus().Version, "the standby left the in-sync set")

		cache := soleCache(c, primary)
		require.InEpsilon(t, limit, cache.Bytes, 0.01)
		require.EqualValues(t, keys-cache.Keys, cache.Evicted)
		c.requireMetric(address(primary), fmt.Sprintf(`understudy_cache_evictions_total{map="default"} %d`, cache.Evicted))
		c.requireMetric(address(primary), fmt.Sprintf(`understudy_cache_bytes{map="default"} %d`, cache.Bytes))
	})
}

func TestCache_YieldsToOtherMapWhileIdle(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoNodes()
	o.node = func(_ string, n *appnode.Options) { n.AllMapsBytes = 100_000 }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		primary := c.allMaps()["default"].Primary

		c.mustPut(redisformat.CacheKey(1), strconv.Itoa(1<<30))
		for i := range 200 {
			require.Empty(t, putBytes(c, c.loadTarget, "default", cachedKey(i), 1000).code())
		}
		require.InDelta(t, 75_000, soleCache(c, primary).Bytes, 2000)

		for i := range 12 {
			require.Empty(t, putBytes(c, c.loadTarget, "orders", strconv.Itoa(i), 5000).code())
			time.Sleep(100 * time.Millisecond)
		}
		require.InDelta(t, 30_000, soleCache(c, primary).Bytes, 2000)

		// The nodes are almost 90% full.
		time.Sleep(3 * time.Second)
		require.NotRegexp(t, `MEMORY_\w+".*\} 1`, monitorMetrics(c))
	})
}
