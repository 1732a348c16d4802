package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// libraryAt opens a library client configured with the given addresses.
func libraryAt(c *cluster, addresses ...string) *understudy.Client {
	lib, err := understudy.Open(understudy.Options{
		Monitors: addresses, RequestTimeout: 3 * time.Second, Dial: c.net.Host(libraryHost).Dial, SecretFile: c.encryption(libraryHost).SecretFile,
	})
	require.NoError(c.t, err)
	return lib
}

// A node is partitioned while one map is recreated and another is created. The monitor is lost later.
func TestMapLookup_ThroughStaleNode(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		ctx := t.Context()
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		aheadNode := c.allMaps()["default"].Primary
		laggingNode := c.standbys()[0]
		if c.allMaps()["orders"].Primary != aheadNode {
			c.mustAdmin(http.MethodPost, "/v1/switchover", `{"map":"orders","to":"`+aheadNode+`"}`)
			c.waitMaps("all replicas", fullyReplicated)
		}
		requireCode := func(want problem.Code, node string) {
			t.Helper()
			for _, path := range []string{"/v1/maps/users", "/v1/maps/users/kv/k"} {
				require.Equal(t, want, c.http.send(http.MethodGet, address(node)+path, "").code(), path)
			}
		}
		requireCode(problem.NoSuchMap, laggingNode)

		c.isolate(laggingNode)
		time.Sleep(3 * time.Second)
		lib := libraryAt(c, address(laggingNode), monitorAddress)
		defer lib.Close()
		old, err := lib.Map(ctx, "orders")
		require.NoError(t, err)
		_, err = old.Put(ctx, "k", nil)
		require.NoError(t, err)
		c.deleteMap("orders")
		c.createMap("orders")
		c.createMap("users")
		requireCode(problem.NoLeader, laggingNode)
		// The node resolves the name to the deleted map, but must not report that no such map exists.
		c.net.HealBoth(laggingNode, aheadNode)
		require.Equal(t, problem.NoLeader, c.http.send(http.MethodGet, address(laggingNode)+"/v1/maps/orders/kv/k", "").code())
		c.net.CutBoth(laggingNode, aheadNode)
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

		c.crashFirstMonitor()
		time.Sleep(2 * time.Second)
		lateClient := libraryAt(c, monitorAddress, address(aheadNode))
		defer lateClient.Close()
		requireEmpty(lateClient)
		requireEmpty(lib)
	})
}

// The nodes still serve all maps, so a monitor with an empty registry must not deny that they exist.
func TestMapLookup_AfterRegistryLoss(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		primary := c.allMaps()["orders"].Primary
		c.loseRegistry()
		require.Equal(t, problem.NoLeader, c.http.send(http.MethodGet, monitorAddress+"/v1/maps/orders/kv/k", "").code())
		lib := libraryAt(c, monitorAddress, address(primary))
		defer lib.Close()
		orders, err := lib.Map(t.Context(), "orders")
		require.NoError(t, err)
		_, err = orders.Put(t.Context(), "k", nil)
		require.NoError(t, err)
	})
}

func TestMapLookup_StaleMonitorDoesNotDenyMap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 1, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		leader, laggingNode := c.leader(), c.followers()[0]
		paths := []string{"/v1/maps/users", "/v1/maps/users/kv/k"}
		requireCode := func(want problem.Code, path string) {
			t.Helper()
			require.Equal(t, want, c.http.send(http.MethodGet, monitorAt(laggingNode)+path, "").code(), path)
		}
		for _, path := range paths {
			requireCode(problem.NoSuchMap, path)
		}
		c.net.CutBoth(leader, laggingNode)
		c.http.send(http.MethodPost, monitorAt(leader)+"/v1/maps", `{"name":"users"}`)
		require.Equal(t, http.StatusOK, c.http.send(http.MethodGet, monitorAt(leader)+paths[0], "").status)
		for _, path := range paths {
			requireCode(problem.NoLeader, path)
		}
	})
}
