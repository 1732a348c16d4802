package api

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// Both nodes restart, each with a corrupt journal for a different map. Each map recovers from its healthy replica.
func TestMaps_RecoverFromCorruptJournalsOnBothNodes(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		all, stop := c.Clients.StartWriters("default", "orders")
		time.Sleep(time.Second)
		stop()
		id := c.AllMaps()["orders"].Map
		c.Nodes.Crash("app1")
		c.Nodes.Crash("app2")
		c.Disks.MarkJournalCorrupt("app1", protocol.DefaultMap)
		c.Disks.MarkJournalCorrupt("app2", id)
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		checkWriters(c, all)
	})
}

// A node deletes the replicas that other nodes have taken over.
func TestMaps_NodeDeletesStrayReplicas(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := twoReplicasOnThreeNodes()
	o.Settings = func(s *protocol.Settings) { s.ReplaceAfter = framework.ChaosReplaceAfter }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		names := []string{"default"}
		for i := range 5 {
			names = append(names, fmt.Sprint("m", i))
			c.Admin.CreateMap(names[i+1])
		}
		c.WaitMaps("all replicas", framework.FullyReplicated)
		all, stop := c.Clients.StartWriters(names...)
		time.Sleep(time.Second)
		stop()
		for _, name := range c.Nodes.Names() {
			c.Nodes.Crash(name)
			c.WaitMaps("spares have taken over", func(m wire.MapStatus) bool { return framework.FullyReplicated(m) && !slices.Contains(m.InSync, name) })
			c.Nodes.Start(name)
			time.Sleep(15 * time.Second) // let rebalancing start
		}
		c.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(time.Second)
		replicas := 0
		for _, name := range c.Nodes.Names() {
			hb, err := c.HTTP.Heartbeat(name)
			require.NoError(t, err)
			replicas += len(hb.Maps)
			entries, err := c.Nodes.ByName[name].Mem.ReadDir("look", "/data/maps")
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
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		c.Monitors.CrashFirst()
		c.Monitors.Copy(framework.MonitorName)
		c.Monitors.StartFirst()
		c.WaitMaps("all replicas", framework.FullyReplicated)
		c.Admin.DeleteMap("orders")
		c.Admin.CreateMap("users")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		all, stop := c.Clients.StartWriters("users")
		time.Sleep(time.Second)
		stop()
		c.Monitors.CrashFirst()
		c.Monitors.Restore(framework.MonitorName)
		c.Monitors.StartFirst()
		c.Eventually("the map is deleted again", func() bool { _, aheadIsUp := c.AllMaps()["orders"]; return len(c.AllMaps()) > 0 && !aheadIsUp })
		resp := c.Admin.Send(http.MethodPost, "/v1/maps", `{"name":"users"}`)
		require.Contains(t, string(resp.Body), "which is missing from the registry")
		resp = c.Admin.Send(http.MethodPost, "/v1/rebuild", `{"reason":"old disk"}`)
		require.Empty(t, resp.Code(), "%s", resp.Body)
		c.WaitMaps("all replicas", framework.FullyReplicated)
		checkWriters(c, all)
	})
}

// A map's primary is its only in-sync replica and is partitioned. It would keep acknowledging writes, so the map cannot
// be deleted until the primary is confirmed stopped.
func TestDeleteMap_WaitsForPartitionedPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		m := c.AllMaps()["orders"]
		other := m.InSync[0]
		if other == m.Primary {
			other = m.InSync[1]
		}
		c.Nodes.Crash(other)
		c.Eventually("only the primary is in sync", func() bool { return len(c.AllMaps()["orders"].InSync) == 1 })

		// The monitor knows that before the primary does (UNDERSTUDY_SKEW=13814). A write waits for the primary.
		require.Empty(t, c.HTTP.Send(http.MethodPut, framework.NodeAt(m.Primary)+"/v1/maps/orders/kv/k", "before").Code())
		c.Network.Isolate(m.Primary)
		time.Sleep(time.Second)

		resp := c.Admin.Send(http.MethodDelete, "/v1/maps/orders?yes=orders", "")
		require.Equal(t, "would_lose_data", string(resp.Code()), "%s", resp.Body)
		require.Empty(t, c.HTTP.Send(http.MethodPut, framework.NodeAt(m.Primary)+"/v1/maps/orders/kv/k", "v").Code())
		c.Nodes.Crash(m.Primary)
		resp = c.Admin.Send(http.MethodDelete, "/v1/maps/orders?yes=orders&confirm_stopped=true", "")
		require.Empty(t, resp.Code(), "%s", resp.Body)
	})
}

// No write is acknowledged once the deletion has been confirmed.
func TestDeleteMap_StopsAcknowledgingWrites(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(130 * time.Millisecond)
		c.Admin.DeleteMap("orders")
		for _, name := range c.Nodes.Names() {
			resp := c.HTTP.Send(http.MethodPut, framework.NodeAt(name)+"/v1/maps/orders/kv/k", "v")
			require.Equal(t, "no_such_map", string(resp.Code()), "%s", resp.Body)
		}
	})
}
