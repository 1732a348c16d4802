package redis

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// cachedKey returns a key of database 1.
func cachedKey(i int) string { return fmt.Sprintf("understudy-redis/db1/key/%064d", i) }

// soleCache returns the status of the default map's only cache.
func soleCache(c *framework.Cluster, primary string) wire.CacheStatus {
	c.T.Helper()
	var status wire.MapStatus
	require.NoError(c.T, json.Unmarshal(c.HTTP.Send(http.MethodGet, framework.NodeAt(primary)+"/v1/maps/default", "").Body, &status))
	require.Len(c.T, status.Size.Caches, 1)
	return status.Size.Caches[0]
}

// The deletions take the link several seconds, so the standby would be removed if they were written all together.
func TestCache_KeepsStandbyWhenLimitIsLowered(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithLargeSegments(), func(t *testing.T, c *framework.Cluster) {
		const keys, limit = 200_000, 500_000
		lib := c.Clients.Library()
		defer lib.Close()
		primary, _ := c.Roles()

		c.Clients.DeclareCache(protocol.DefaultMapName, 1, 1<<30)
		for first := 0; first < keys; first += 1000 {
			var txn kv.Txn
			for i := range 1000 {
				txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: cachedKey(first + i)})
			}
			_, err := lib.Txn(t.Context(), txn)
			require.NoError(t, err)
		}
		require.Equal(t, keys, soleCache(c, primary).Keys)

		version := c.MapStatus().Version
		c.Network.LimitBandwidth(framework.SlowLinkRate)
		c.Clients.DeclareCache(protocol.DefaultMapName, 1, limit)

		start := time.Now()
		c.Clients.MustPut("session", "v")
		require.Less(t, time.Since(start), time.Second, "the write waited for the evictions")

		c.Eventually("the cache fits", func() bool { return soleCache(c, primary).Bytes <= limit })
		require.Equal(t, version, c.MapStatus().Version, "the standby left the in-sync set")

		cache := soleCache(c, primary)
		require.InEpsilon(t, limit, cache.Bytes, 0.01)
		require.EqualValues(t, keys-cache.Keys, cache.Evicted)
		c.RequireMetric(framework.NodeAt(primary), fmt.Sprintf(`understudy_cache_evictions_total{map="default"} %d`, cache.Evicted))
		c.RequireMetric(framework.NodeAt(primary), fmt.Sprintf(`understudy_cache_bytes{map="default"} %d`, cache.Bytes))
	})
}

func TestCache_YieldsToOtherMapWhileIdle(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.TwoNodes()
	o.Node = func(_ string, n *appnode.Options) { n.AllMapsBytes = 100_000 }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		primary := c.AllMaps()["default"].Primary

		c.Clients.DeclareCache(protocol.DefaultMapName, 1, 1<<30)
		for i := range 200 {
			require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "default", cachedKey(i), 1000).Code())
		}
		require.InDelta(t, 75_000, soleCache(c, primary).Bytes, 2000)

		for i := range 12 {
			require.Empty(t, c.Clients.PutBytes(c.LoadTarget, "orders", strconv.Itoa(i), 5000).Code())
			time.Sleep(100 * time.Millisecond)
		}
		require.InDelta(t, 30_000, soleCache(c, primary).Bytes, 2000)

		// The nodes are almost 90% full.
		time.Sleep(3 * time.Second)
		require.NotRegexp(t, `MEMORY_\w+".*\} 1`, c.MonitorMetrics())
	})
}
