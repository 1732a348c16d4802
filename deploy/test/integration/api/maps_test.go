package api

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func twoReplicasOnThreeNodes() framework.Options { return framework.Options{Nodes: 3, Replicas: 2} }

func checkWriters(c *framework.Cluster, all map[string]*framework.Writer) {
	c.T.Helper()
	for name, w := range all {
		require.Empty(c.T, w.Failed, name)
		require.Equal(c.T, fmt.Sprint(w.Acked), c.Clients.Read(name, "n"), "last acknowledged value")
		require.Greater(c.T, w.Acked, 10, name)
	}
}

// Three maps on three nodes have distinct primaries. When a node dies, its maps fail over and the others are
// unaffected. When it returns, the maps are rebalanced. No request fails.
func TestMaps_AreRebalancedAcrossNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		for _, name := range []string{"orders", "users"} {
			c.Admin.CreateMap(name)
		}
		c.WaitMaps("all replicas", framework.FullyReplicated)
		primaries := map[string]string{}
		for name, m := range c.AllMaps() {
			primaries[m.Primary] = name
		}
		require.Len(t, primaries, 3)
		all, stop := c.Clients.StartWriters("default", "orders", "users")
		time.Sleep(time.Second)
		dead := c.AllMaps()["orders"].Primary
		isolatedNode := ""
		for name, m := range c.AllMaps() {
			if m.Primary != dead && m.InSync[0] != dead && m.InSync[1] != dead {
				isolatedNode = name
			}
		}
		require.NotEmpty(t, isolatedNode, "one map should have no replica on the dead node")
		synctest.Wait() // no writer is between its Load and Store
		all[isolatedNode].MaxLatency.Store(0)
		c.Nodes.Crash(dead)
		time.Sleep(2 * time.Second)
		require.Less(t, time.Duration(all[isolatedNode].MaxLatency.Load()), 20*time.Millisecond)
		c.WaitMaps("all maps are serving", func(m wire.MapStatus) bool { return m.Serving && m.Primary != dead })
		c.Nodes.Start(dead)
		c.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(time.Minute)
		stop()
		primaries = map[string]string{}
		for name, m := range c.AllMaps() {
			primaries[m.Primary] = name
		}
		require.Len(t, primaries, 3, "the maps should be rebalanced")
		checkWriters(c, all)
	})
}

// A map is deleted and recreated under the same name while a node with a replica is down. The old data must never
// reappear.
func TestDeleteMap_OldDataNeverReappears(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		old := c.HTTP.Send(http.MethodPut, c.LoadTarget+"/v1/maps/orders/kv/secret", "old")
		require.Empty(t, old.Code())
		c.Nodes.Crash("app2")
		c.Admin.DeleteMap("orders")
		require.Equal(t, problem.NoSuchMap, c.HTTP.Send(http.MethodGet, c.LoadTarget+"/v1/maps/orders/kv/secret", "").Code())
		c.Admin.CreateMap("orders")
		c.Nodes.Start("app2")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		for _, via := range []string{c.LoadTarget, framework.NodeAt("app1"), framework.NodeAt("app2")} {
			resp := c.HTTP.Send(http.MethodGet, via+"/v1/maps/orders/state", "")
			require.Equal(t, "{}", strings.TrimSpace(string(resp.Body)), via)
			require.Greater(t, len(resp.Header.Get(wire.HeaderRevision)), len(old.Header.Get(wire.HeaderRevision)), "revisions must not be reused")
		}
		for _, name := range c.Nodes.Names() {
			hb, err := c.HTTP.Heartbeat(name)
			require.NoError(t, err)
			require.Len(t, hb.Maps, 2, "%s should have deleted the old map", name)
			require.Len(t, hb.Dropped, 1)
		}
	})
}

// The nodes are restarted one at a time, each as soon as the previous one is ready, as Kubernetes does. One node has no
// replicas. No request fails, and no map lacks a primary for long.
func TestRollingRestart_FollowsReadiness(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 5, Replicas: 2}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		all, stop := c.Clients.StartWriters("default", "orders")
		defer stop()
		for _, node := range c.Nodes.Names() {
			c.Nodes.Stop(node)
			c.Nodes.Start(node)
			c.Eventually(node+" is ready", func() bool {
				return c.HTTP.Send(http.MethodGet, framework.NodeAt(node)+"/readyz", "").Status == http.StatusOK
			})
			for name, m := range c.AllMaps() {
				require.True(t, framework.FullyReplicated(m), "%s after the restart of %s: %+v", name, node, m)
			}
		}
		stop()
		checkWriters(c, all)
		for name, w := range all {
			require.Less(t, time.Duration(w.MaxLatency.Load()), 100*time.Millisecond, name)
		}
	})
}

// The response to a node removal reports whether each of its maps will keep its replication factor.
func TestRemoveNode_ReportsReplacementPerMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		for _, reason := range []string{"a spare replaces it in each of its maps", "no spare can replace it in map default, map orders;"} {
			survivor := c.AllMaps()["default"].Primary
			if c.AllMaps()["orders"].Primary != survivor {
				// A new standby can be in sync before its heartbeat has told the monitor that it has the map.
				c.Eventually("it can take over", func() bool { return c.AllMaps()["orders"].Failover.Candidate == survivor })
				c.Admin.MustSend(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"map":"orders","to":%q}`, survivor))
			}
			leavingNode := c.Standbys()[0]
			resp := c.Admin.RemoveNode(leavingNode + "?force=true")
			require.Contains(t, string(resp.Body), reason)
			c.WaitMaps("the removed node has no replicas", func(m wire.MapStatus) bool { return !slices.Contains(m.Members, leavingNode) })
		}
	})
}

// A node has just started and cannot reach a monitor. It must not deny that a map exists before it has learned the maps
// from a peer.
func TestMapLookup_NewNodeDoesNotDenyMap(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		require.Empty(t, c.HTTP.Send(http.MethodPut, c.LoadTarget+"/v1/maps/orders/kv/k", "v").Code())
		c.Nodes.Crash("app2")
		c.Net.CutBoth("app2", framework.MonitorName)
		time.Sleep(time.Second)
		c.Net.SetLink("app1", "app2", memnet.Link{Delay: 5 * time.Millisecond}) // let the first request arrive earlier
		c.Nodes.Start("app2")
		seenCodes := map[problem.Code]bool{}
		c.Eventually("the node knows the map", func() bool {
			resp := c.HTTP.Send(http.MethodGet, framework.NodeAt("app2")+"/v1/maps/orders/kv/k", "")
			seenCodes[resp.Code()] = true
			return string(resp.Body) == "v"
		})
		require.Contains(t, seenCodes, problem.NoPrimary)
		require.NotContains(t, seenCodes, problem.NoSuchMap)
	})
}

// The registry is lost and no node has the latest state of every map. The rebuild must choose the best node for each
// map.
func TestRebuild_ChoosesBestNodePerMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		all, stop := c.Clients.StartWriters("default", "orders")
		time.Sleep(time.Second)
		stop()
		c.Monitors.LoseRegistry()
		resp := c.Admin.Send(http.MethodPost, wire.PathRebuild, `{"reason":"the disk is lost"}`)
		require.Empty(t, resp.Code(), "%s", resp.Body)
		var rebuilt wire.RebuildResponse
		require.NoError(t, json.Unmarshal(resp.Body, &rebuilt))
		require.Len(t, rebuilt.Maps, 2)
		require.Empty(t, rebuilt.Loss)
		c.WaitMaps("all replicas", framework.FullyReplicated)
		checkWriters(c, all)
		require.NotEqual(t, c.AllMaps()["default"].Primary, c.AllMaps()["orders"].Primary, "both maps should keep their primaries")
	})
}

// Maps are created, deleted and recreated during crashes, freezes and switchovers. No write fails or is lost.
func TestMaps_SurviveRandomFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, _ framework.Options) {
		framework.WithCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *framework.Cluster) { runMapFaults(t, c, seed) })
	})
}

func runMapFaults(t *testing.T, c *framework.Cluster, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 2))
	names := []string{"default", "orders", "users", "carts"}
	for _, name := range names[1:] {
		c.Admin.CreateMap(name)
	}
	c.WaitMaps("all replicas", framework.FullyReplicated)
	all, stop := c.Clients.StartWriters(names...)
	defer stop()
	for round := range 12 {
		node := c.Nodes.Names()[rng.IntN(3)]
		temporary := fmt.Sprint("temporary-", round%2)
		c.Admin.CreateMap(temporary)
		resp := c.HTTP.Send(http.MethodGet, c.LoadTarget+"/v1/maps/"+temporary+"/state", "")
		require.Equal(t, "{}", strings.TrimSpace(string(resp.Body)), "a new map is empty")
		switch rng.IntN(7) {
		case 0:
			c.Nodes.Crash(node)
			require.Empty(t, c.HTTP.Send(http.MethodPut, c.LoadTarget+"/v1/maps/"+temporary+"/kv/k", "v").Code())
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.Nodes.Start(node)
		case 1:
			c.Freeze(node)
			time.Sleep(time.Duration(rng.IntN(1500)) * time.Millisecond)
			c.Unfreeze(node)
		case 2:
			name := names[rng.IntN(len(names))]
			c.Admin.Send(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"map":%q}`, name)) // may be rejected
		case 3:
			c.Nodes.Stop(node)
			c.Nodes.Start(node)
		case 4:
			c.Disks.PowerLoss(node, rng)
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.Nodes.Start(node)
		case 5:
			other := []string{framework.MonitorName, c.Nodes.Names()[rng.IntN(3)]}[rng.IntN(2)]
			c.Net.CutBoth(node, other)
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.Net.HealAll()
		case 6:
			for _, on := range []bool{true, false} {
				c.Admin.Send(http.MethodPut, "/v1/nodes/"+node+"/maintenance", fmt.Sprintf(`{"on":%t}`, on))
				time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
			}
		}
		c.Admin.DeleteMap(temporary)
		c.WaitMaps("all replicas", framework.FullyReplicated)
	}
	stop()
	checkWriters(c, all)
	for id, seen := range primariesPerMap(c) {
		require.LessOrEqual(t, seen, 1, "map %d has one primary", id)
	}
}

// primariesPerMap returns the number of nodes that claim to serve each map.
func primariesPerMap(c *framework.Cluster) map[protocol.MapID]int {
	out := map[protocol.MapID]int{}
	for _, name := range c.Nodes.Names() {
		hb, err := c.HTTP.Heartbeat(name)
		require.NoError(c.T, err)
		for _, m := range hb.Maps {
			if m.Serving {
				out[m.Map]++
			}
		}
	}
	return out
}

// Every node replicates every map. When one dies, its primary roles are spread evenly over the others.
func TestMaps_FailoverSpreadsPrimaries(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		for i := range 11 {
			c.Admin.CreateMap(fmt.Sprint("m", i))
		}
		c.WaitMaps("all replicas", func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == 3 })
		time.Sleep(15*time.Second + 37*time.Millisecond)
		dead := c.AllMaps()["default"].Primary
		c.Nodes.Crash(dead)
		c.WaitMaps("all maps have failed over", func(m wire.MapStatus) bool { return m.Serving && m.Primary != dead })
		counts := map[string]int{}
		for _, m := range c.AllMaps() {
			counts[m.Primary]++
		}
		for name, primaries := range counts {
			require.Equal(t, 6, primaries, name)
		}
		require.NotContains(t, string(c.HTTP.Send(http.MethodGet, framework.MonitorAt(framework.MonitorName)+"/v1/history", "").Body), "primary-rebalance")
	})
}
