package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// A node is partitioned while one map is recreated and another is created. The monitor is lost later.
func TestMapLookup_ThroughStaleNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		ctx := t.Context()
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		aheadNode := c.AllMaps()["default"].Primary
		laggingNode := c.Standbys()[0]
		if c.AllMaps()["orders"].Primary != aheadNode {
			c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"map":"orders","to":"`+aheadNode+`"}`)
			c.WaitMaps("all replicas", framework.FullyReplicated)
		}
		requireCode := func(want problem.Code, node string) {
			t.Helper()
			for _, path := range []string{"/v1/maps/users", "/v1/maps/users/kv/k"} {
				require.Equal(t, want, c.HTTP.Send(http.MethodGet, framework.NodeAt(node)+path, "").Code(), path)
			}
		}
		requireCode(problem.NoSuchMap, laggingNode)

		c.Network.Isolate(laggingNode)
		time.Sleep(3 * time.Second)
		lib := c.Clients.LibraryAt(framework.NodeAt(laggingNode), framework.MonitorAddress)
		defer lib.Close()
		old, err := lib.Map(ctx, "orders")
		require.NoError(t, err)
		_, err = old.Put(ctx, "k", nil)
		require.NoError(t, err)
		c.Admin.DeleteMap("orders")
		c.Admin.CreateMap("orders")
		c.Admin.CreateMap("users")
		requireCode(problem.NoLeader, laggingNode)
		// The node resolves the name to the deleted map, but must not report that no such map exists.
		c.Net.HealBoth(laggingNode, aheadNode)
		require.Equal(t, problem.NoLeader, c.HTTP.Send(http.MethodGet, framework.NodeAt(laggingNode)+"/v1/maps/orders/kv/k", "").Code())
		c.Net.CutBoth(laggingNode, aheadNode)
		_, err = old.Get(ctx, "k")
		require.ErrorIs(t, err, understudy.ErrNoSuchMap)
		requireEmpty := func(lib *understudy.Client) {
			t.Helper()
			for _, name := range []string{"orders", "users"} {
				m, err := lib.Map(ctx, name)
				require.NoError(t, err)
				_, err = m.Get(ctx, "k")
				require.ErrorIs(t, err, understudy.ErrNotFound)
			}
		}
		requireEmpty(lib)

		c.Monitors.CrashFirst()
		time.Sleep(2 * time.Second)
		lateClient := c.Clients.LibraryAt(framework.MonitorAddress, framework.NodeAt(aheadNode))
		defer lateClient.Close()
		requireEmpty(lateClient)
		requireEmpty(lib)
	})
}

// The nodes still serve all maps, so a monitor with an empty registry must not deny that they exist.
func TestMapLookup_AfterRegistryLoss(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		primary := c.AllMaps()["orders"].Primary
		c.Monitors.LoseRegistry()
		require.Equal(t, problem.NoLeader, c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/maps/orders/kv/k", "").Code())
		lib := c.Clients.LibraryAt(framework.MonitorAddress, framework.NodeAt(primary))
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		_, err = orders.Put(t.Context(), "k", nil)
		require.NoError(t, err)
	})
}

func TestMapLookup_StaleMonitorDoesNotDenyMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 1, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		leader, laggingNode := c.Monitors.Leader(), c.Monitors.Followers()[0]
		paths := []string{"/v1/maps/users", "/v1/maps/users/kv/k"}
		requireCode := func(want problem.Code, path string) {
			t.Helper()
			require.Equal(t, want, c.HTTP.Send(http.MethodGet, framework.MonitorAt(laggingNode)+path, "").Code(), path)
		}
		for _, path := range paths {
			requireCode(problem.NoSuchMap, path)
		}
		c.Net.CutBoth(leader, laggingNode)
		c.HTTP.Send(http.MethodPost, framework.MonitorAt(leader)+"/v1/maps", `{"name":"users"}`)
		require.Equal(t, http.StatusOK, c.HTTP.Send(http.MethodGet, framework.MonitorAt(leader)+paths[0], "").Status)
		for _, path := range paths {
			requireCode(problem.NoLeader, path)
		}
	})
}
