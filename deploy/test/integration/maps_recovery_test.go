package integration

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// markJournalCorrupt marks a map's journal as corrupt on a stopped node.
func markJournalCorrupt(c *cluster, name string, id protocol.MapID) {
	c.t.Helper()
	disk := c.nodes[name].mem
	f, err := disk.OpenFile("damage", fmt.Sprintf("/data/maps/%d.failed", id), os.O_CREATE|os.O_WRONLY, 0o600)
	require.NoError(c.t, err)
	require.NoError(c.t, f.Sync("damage"))
	require.NoError(c.t, f.Close())
	require.NoError(c.t, disk.SyncDir("damage", "/data/maps"))
}

// Both nodes restart, each with a corrupt journal for a different map. Each map recovers from its healthy replica.
func TestMaps_RecoverFromCorruptJournalsOnBothNodes(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		all, stop := startWriters(c, "default", "orders")
		time.Sleep(time.Second)
		stop()
		id := c.allMaps()["orders"].Map
		c.crash("app1")
		c.crash("app2")
		markJournalCorrupt(c, "app1", protocol.DefaultMap)
		markJournalCorrupt(c, "app2", id)
		c.start("app1")
		c.start("app2")
		c.waitMaps("all replicas", fullyReplicated)
		checkWriters(c, all)
	})
}

// A node deletes the replicas that other nodes have taken over.
func TestMaps_NodeDeletesStrayReplicas(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoReplicasOnThreeNodes()
	o.settings = func(s *protocol.Settings) { s.ReplaceAfter = chaosReplaceAfter }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		names := []string{"default"}
		for i := range 5 {
			names = append(names, fmt.Sprint("m", i))
			c.createMap(names[i+1])
		}
		c.waitMaps("all replicas", fullyReplicated)
		all, stop := startWriters(c, names...)
		time.Sleep(time.Second)
		stop()
		for _, name := range c.nodeNames() {
			c.crash(name)
			c.waitMaps("spares have taken over", func(m wire.MapStatus) bool { return fullyReplicated(m) && !slices.Contains(m.InSync, name) })
			c.start(name)
			time.Sleep(15 * time.Second) // let rebalancing start
		}
		c.waitMaps("all replicas", fullyReplicated)
		time.Sleep(time.Second)
		replicas := 0
		for _, name := range c.nodeNames() {
			hb, err := c.http.heartbeat(name)
			require.NoError(t, err)
			replicas += len(hb.Maps)
			entries, err := c.nodes[name].mem.ReadDir("look", "/data/maps")
			require.NoError(t, err)
			require.Len(t, entries, len(hb.Maps), name)
		}
		require.Equal(t, 12, replicas, "six maps with two replicas each")
		checkWriters(c, all)
	})
}

// The monitor's disk is restored to before a map was deleted. The map is deleted again, and maps created since then are
// missing until the registry is rebuilt.
func TestDeleteMap_SurvivesStaleRegistry(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		c.crashFirstMonitor()
		c.copyMonitor(monitorName)
		c.startFirstMonitor()
		c.waitMaps("all replicas", fullyReplicated)
		c.deleteMap("orders")
		c.createMap("users")
		c.waitMaps("all replicas", fullyReplicated)
		all, stop := startWriters(c, "users")
		time.Sleep(time.Second)
		stop()
		c.crashFirstMonitor()
		c.restoreMonitor(monitorName)
		c.startFirstMonitor()
		c.eventually("the map is deleted again", func() bool { _, aheadIsUp := c.allMaps()["orders"]; return len(c.allMaps()) > 0 && !aheadIsUp })
		resp := c.admin(http.MethodPost, "/v1/maps", `{"name":"users"}`)
		require.Contains(t, string(resp.body), "which is missing from the registry")
		resp = c.admin(http.MethodPost, "/v1/rebuild", `{"reason":"old disk"}`)
		require.Empty(t, resp.code(), "%s", resp.body)
		c.waitMaps("all replicas", fullyReplicated)
		checkWriters(c, all)
	})
}

// A map's primary is its only in-sync replica and is partitioned. It would keep acknowledging writes, so the map cannot
// be deleted until the primary is confirmed stopped.
func TestDeleteMap_WaitsForPartitionedPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		m := c.allMaps()["orders"]
		other := m.InSync[0]
		if other == m.Primary {
			other = m.InSync[1]
		}
		c.crash(other)
		c.eventually("only the primary is in sync", func() bool { return len(c.allMaps()["orders"].InSync) == 1 })

		// The monitor knows that before the primary does (UNDERSTUDY_SKEW=13814). A write waits for the primary.
		require.Empty(t, c.http.send(http.MethodPut, address(m.Primary)+"/v1/maps/orders/kv/k", "before").code())
		c.isolate(m.Primary)
		time.Sleep(time.Second)

		resp := c.admin(http.MethodDelete, "/v1/maps/orders?yes=orders", "")
		require.Equal(t, "would_lose_data", string(resp.code()), "%s", resp.body)
		require.Empty(t, c.http.send(http.MethodPut, address(m.Primary)+"/v1/maps/orders/kv/k", "v").code())
		c.crash(m.Primary)
		resp = c.admin(http.MethodDelete, "/v1/maps/orders?yes=orders&confirm_stopped=true", "")
		require.Empty(t, resp.code(), "%s", resp.body)
	})
}

// No write is acknowledged once the deletion has been confirmed.
func TestDeleteMap_StopsAcknowledgingWrites(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		time.Sleep(130 * time.Millisecond)
		c.deleteMap("orders")
		for _, name := range c.nodeNames() {
			resp := c.http.send(http.MethodPut, address(name)+"/v1/maps/orders/kv/k", "v")
			require.Equal(t, "no_such_map", string(resp.code()), "%s", resp.body)
		}
	})
}
