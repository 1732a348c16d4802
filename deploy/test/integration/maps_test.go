package integration

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func twoReplicasOnThreeNodes() clusterOptions { return clusterOptions{nodes: 3, replicas: 2} }

// writer sequentially writes 1, 2, 3, ... to one key of a map.
type writer struct {
	name       string
	acked      int
	maxLatency atomic.Int64 // slowest write, in nanoseconds
	failed     []string
}

// startWriters starts a writer for each map. They run until stop is called.
func startWriters(c *cluster, names ...string) (all map[string]*writer, stop func()) {
	all, ended := map[string]*writer{}, make(chan struct{})
	var running sync.WaitGroup
	for _, name := range names {
		w := &writer{name: name}
		all[name] = w
		running.Go(func() {
			for {
				select {
				case <-ended:
					return
				case <-time.After(scaledInterval(5 * time.Millisecond)):
				}
				start := time.Now()
				resp := c.http.send(http.MethodPut, c.loadTarget+wire.PathMaps+"/"+name+"/kv/n", fmt.Sprint(w.acked+1))
				w.maxLatency.Store(max(w.maxLatency.Load(), int64(time.Since(start))))
				if resp.code() != "" {
					w.failed = append(w.failed, fmt.Sprintf("%s: %s", time.Now().Format("05.000"), resp.body))
					continue
				}
				w.acked++
			}
		})
	}
	return all, sync.OnceFunc(func() { close(ended); running.Wait() })
}

func checkWriters(c *cluster, all map[string]*writer) {
	c.t.Helper()
	for name, w := range all {
		require.Empty(c.t, w.failed, name)
		require.Equal(c.t, fmt.Sprint(w.acked), c.read(name, "n"), "last acknowledged value")
		require.Greater(c.t, w.acked, 10, name)
	}
}

// Three maps on three nodes have distinct primaries. When a node dies, its maps fail over and the others are
// unaffected. When it returns, the maps are rebalanced. No request fails.
func TestMaps_AreRebalancedAcrossNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *cluster) {
		for _, name := range []string{"orders", "users"} {
			c.createMap(name)
		}
		c.waitMaps("all replicas", fullyReplicated)
		primaries := map[string]string{}
		for name, m := range c.allMaps() {
			primaries[m.Primary] = name
		}
		require.Len(t, primaries, 3)
		all, stop := startWriters(c, "default", "orders", "users")
		time.Sleep(time.Second)
		dead := c.allMaps()["orders"].Primary
		isolatedNode := ""
		for name, m := range c.allMaps() {
			if m.Primary != dead && m.InSync[0] != dead && m.InSync[1] != dead {
				isolatedNode = name
			}
		}
		require.NotEmpty(t, isolatedNode, "one map should have no replica on the dead node")
		synctest.Wait() // no writer is between its Load and Store
		all[isolatedNode].maxLatency.Store(0)
		c.crash(dead)
		time.Sleep(2 * time.Second)
		require.Less(t, time.Duration(all[isolatedNode].maxLatency.Load()), 20*time.Millisecond)
		c.waitMaps("all maps are serving", func(m wire.MapStatus) bool { return m.Serving && m.Primary != dead })
		c.start(dead)
		c.waitMaps("all replicas", fullyReplicated)
		time.Sleep(time.Minute)
		stop()
		primaries = map[string]string{}
		for name, m := range c.allMaps() {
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
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		old := c.http.send(http.MethodPut, c.loadTarget+"/v1/maps/orders/kv/secret", "old")
		require.Empty(t, old.code())
		c.crash("app2")
		c.deleteMap("orders")
		require.Equal(t, problem.NoSuchMap, c.http.send(http.MethodGet, c.loadTarget+"/v1/maps/orders/kv/secret", "").code())
		c.createMap("orders")
		c.start("app2")
		c.waitMaps("all replicas", fullyReplicated)
		for _, via := range []string{c.loadTarget, address("app1"), address("app2")} {
			resp := c.http.send(http.MethodGet, via+"/v1/maps/orders/state", "")
			require.Equal(t, "{}", strings.TrimSpace(string(resp.body)), via)
			require.Greater(t, len(resp.header.Get(wire.HeaderRevision)), len(old.header.Get(wire.HeaderRevision)), "revisions must not be reused")
		}
		for _, name := range c.nodeNames() {
			hb, err := c.http.heartbeat(name)
			require.NoError(t, err)
			require.Len(t, hb.Maps, 2, "%s should have deleted the old map", name)
			require.Len(t, hb.Dropped, 1)
		}
	})
}

// The nodes are restarted one at a time, each as soon as the previous one is ready, as Kubernetes does. One node has no
// replicas. No request fails, and no map lacks a primary for long.
func TestRollingRestart_FollowsReadiness(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 5, replicas: 2}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		all, stop := startWriters(c, "default", "orders")
		defer stop()
		for _, node := range c.nodeNames() {
			c.stopNode(node)
			c.start(node)
			c.eventually(node+" is ready", func() bool {
				return c.http.send(http.MethodGet, address(node)+"/readyz", "").status == http.StatusOK
			})
			for name, m := range c.allMaps() {
				require.True(t, fullyReplicated(m), "%s after the restart of %s: %+v", name, node, m)
			}
		}
		stop()
		checkWriters(c, all)
		for name, w := range all {
			require.Less(t, time.Duration(w.maxLatency.Load()), 100*time.Millisecond, name)
		}
	})
}

// The response to a node removal reports whether each of its maps will keep its replication factor.
func TestRemoveNode_ReportsReplacementPerMap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		for _, reason := range []string{"a spare replaces it in each of its maps", "no spare can replace it in map default, map orders;"} {
			survivor := c.allMaps()["default"].Primary
			if c.allMaps()["orders"].Primary != survivor {
				// A new standby can be in sync before its heartbeat has told the monitor that it has the map.
				c.eventually("it can take over", func() bool { return c.allMaps()["orders"].Failover.Candidate == survivor })
				c.mustAdmin(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"map":"orders","to":%q}`, survivor))
			}
			leavingNode := c.standbys()[0]
			resp := c.remove(leavingNode + "?force=true")
			require.Contains(t, string(resp.body), reason)
			c.waitMaps("the removed node has no replicas", func(m wire.MapStatus) bool { return !slices.Contains(m.Members, leavingNode) })
		}
	})
}

// A node has just started and cannot reach a monitor. It must not deny that a map exists before it has learned the maps
// from a peer.
func TestMapLookup_NewNodeDoesNotDenyMap(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		require.Empty(t, c.http.send(http.MethodPut, c.loadTarget+"/v1/maps/orders/kv/k", "v").code())
		c.crash("app2")
		c.net.CutBoth("app2", monitorName)
		time.Sleep(time.Second)
		c.net.SetLink("app1", "app2", memnet.Link{Delay: 5 * time.Millisecond}) // let the first request arrive earlier
		c.start("app2")
		seenCodes := map[problem.Code]bool{}
		c.eventually("the node knows the map", func() bool {
			resp := c.http.send(http.MethodGet, address("app2")+"/v1/maps/orders/kv/k", "")
			seenCodes[resp.code()] = true
			return string(resp.body) == "v"
		})
		require.Contains(t, seenCodes, problem.NoPrimary)
		require.NotContains(t, seenCodes, problem.NoSuchMap)
	})
}

// The registry is lost and no node has the latest state of every map. The rebuild must choose the best node for each
// map.
func TestRebuild_ChoosesBestNodePerMap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		c.mustAdmin(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
		all, stop := startWriters(c, "default", "orders")
		time.Sleep(time.Second)
		stop()
		c.loseRegistry()
		resp := c.admin(http.MethodPost, wire.PathRebuild, `{"reason":"the disk is lost"}`)
		require.Empty(t, resp.code(), "%s", resp.body)
		var rebuilt wire.RebuildResponse
		require.NoError(t, json.Unmarshal(resp.body, &rebuilt))
		require.Len(t, rebuilt.Maps, 2)
		require.Empty(t, rebuilt.Loss)
		c.waitMaps("all replicas", fullyReplicated)
		checkWriters(c, all)
		require.NotEqual(t, c.allMaps()["default"].Primary, c.allMaps()["orders"].Primary, "both maps should keep their primaries")
	})
}

// Maps are created, deleted and recreated during crashes, freezes and switchovers. No write fails or is lost.
func TestMaps_SurviveRandomFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		withCluster(t, twoReplicasOnThreeNodes(), func(t *testing.T, c *cluster) { runMapFaults(t, c, seed) })
	})
}

func runMapFaults(t *testing.T, c *cluster, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 2))
	names := []string{"default", "orders", "users", "carts"}
	for _, name := range names[1:] {
		c.createMap(name)
	}
	c.waitMaps("all replicas", fullyReplicated)
	all, stop := startWriters(c, names...)
	defer stop()
	for round := range 12 {
		node := c.nodeNames()[rng.IntN(3)]
		temporary := fmt.Sprint("temporary-", round%2)
		c.createMap(temporary)
		resp := c.http.send(http.MethodGet, c.loadTarget+"/v1/maps/"+temporary+"/state", "")
		require.Equal(t, "{}", strings.TrimSpace(string(resp.body)), "a new map is empty")
		switch rng.IntN(7) {
		case 0:
			c.crash(node)
			require.Empty(t, c.http.send(http.MethodPut, c.loadTarget+"/v1/maps/"+temporary+"/kv/k", "v").code())
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.start(node)
		case 1:
			c.freeze(node)
			time.Sleep(time.Duration(rng.IntN(1500)) * time.Millisecond)
			c.unfreeze(node)
		case 2:
			name := names[rng.IntN(len(names))]
			c.admin(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"map":%q}`, name)) // may be rejected
		case 3:
			c.stopNode(node)
			c.start(node)
		case 4:
			c.powerLoss(node, rng)
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.start(node)
		case 5:
			other := []string{monitorName, c.nodeNames()[rng.IntN(3)]}[rng.IntN(2)]
			c.net.CutBoth(node, other)
			time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
			c.net.HealAll()
		case 6:
			for _, on := range []bool{true, false} {
				c.admin(http.MethodPut, "/v1/nodes/"+node+"/maintenance", fmt.Sprintf(`{"on":%t}`, on))
				time.Sleep(time.Duration(rng.IntN(1000)) * time.Millisecond)
			}
		}
		c.deleteMap(temporary)
		c.waitMaps("all replicas", fullyReplicated)
	}
	stop()
	checkWriters(c, all)
	for id, seen := range primariesPerMap(c) {
		require.LessOrEqual(t, seen, 1, "map %d has one primary", id)
	}
}

// primariesPerMap returns the number of nodes that claim to serve each map.
func primariesPerMap(c *cluster) map[protocol.MapID]int {
	out := map[protocol.MapID]int{}
	for _, name := range c.nodeNames() {
		hb, err := c.http.heartbeat(name)
		require.NoError(c.t, err)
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
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		for i := range 11 {
			c.createMap(fmt.Sprint("m", i))
		}
		c.waitMaps("all replicas", func(m wire.MapStatus) bool { return m.Serving && len(m.InSync) == 3 })
		time.Sleep(15*time.Second + 37*time.Millisecond)
		dead := c.allMaps()["default"].Primary
		c.crash(dead)
		c.waitMaps("all maps have failed over", func(m wire.MapStatus) bool { return m.Serving && m.Primary != dead })
		counts := map[string]int{}
		for _, m := range c.allMaps() {
			counts[m.Primary]++
		}
		for name, primaries := range counts {
			require.Equal(t, 6, primaries, name)
		}
		require.NotContains(t, string(c.http.send(http.MethodGet, monitorAt(monitorName)+"/v1/history", "").body), "primary-rebalance")
	})
}
