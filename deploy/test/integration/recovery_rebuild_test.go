package integration

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func requireRebuildRejected(c *cluster, node string, code problem.Code, reason string) {
	c.t.Helper()
	resp := c.rebuild(node, false)
	require.Equal(c.t, code, resp.code(), "%s", resp.body)
	require.ErrorContains(c.t, resp.failure(), reason)
}

// The monitor loses its disk under load while both nodes keep running. The new monitor rejects them and logs the
// remedy, clients that can reach the nodes are unaffected, and the rebuild preserves every acknowledged write.
func TestRebuild_RecoversLostRegistryUnderLoad(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		lib := c.library()
		defer lib.Close()
		k := startCounters(c, lib, 3)
		l := c.startLoad("load", 3)
		time.Sleep(time.Second)
		primary, standby := c.roles()
		cluster := c.http.cluster().Cluster
		c.loseRegistry()

		now := c.http.cluster()
		require.NotEqual(t, cluster, now.Cluster)
		require.Empty(t, now.Nodes, "an empty registry must reject nodes with data")
		require.Len(t, now.Rejected, 2)
		require.ElementsMatch(t, c.nodeNames(), now.NodesForRebuild())
		require.NotZero(t, c.logs.count("understudy cluster recover"), "the log should name the remedy")
		c.requireMetric(monitorAddress, `understudy_has_primary{map="default"} 0`)
		c.requireMetric(address(primary), `understudy_monitors_reachable 0`) // UnderstudyMonitorsUnreachable
		requireRebuildRejected(c, standby, problem.WouldLoseData, primary+" is the serving primary")
		require.Equal(t, problem.NotFound, c.rebuild("app9", true).code())

		out := c.mustRebuild(primary, false)
		require.Equal(t, cluster, out.Cluster)
		require.Empty(t, out.Loss)
		c.waitInSync(c.nodeNames()...)
		time.Sleep(time.Second)
		l.stop()
		k.stop()
		require.Less(t, k.maxLatency, time.Second, "clients of the nodes should not need the monitor")
		c.verify()
		m := c.mapStatus()
		require.EqualValues(t, 1002, m.Epoch, "epochs must not be reused")
		require.Equal(t, primary, m.Primary)
		require.Empty(t, c.http.cluster().Rejected)
		require.True(t, slices.ContainsFunc(c.history(), func(e registry.HistoryEvent) bool { return e.Kind == registry.KindRebuilt }))

		c.crash(primary) // failover works again
		c.eventually("the standby serves", func() bool { m := c.mapStatus(); return m.Serving && m.Primary == standby })
		c.mustPut("after", "1")
		c.start(primary)
		c.verify()
		require.Equal(t, problem.StaleVersion, c.rebuild(standby, true).code(), "the registry is in use")
	})
}

// Only a lagging node survives. A forced rebuild from it loses the writes that it lacks, as the response warns, and the
// node that has those writes discards them when it returns.
func TestRebuild_ForcedFromLaggingNode(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name      string
		aheadIsUp bool // the node that is ahead also sends heartbeats
	}{{"alone", false}, {"with a more recent node running", true}} {
		t.Run(test.name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				first, second := c.roles()
				put := func(key, value string) string {
					resp := c.http.put(monitorAddress, key, value)
					require.Empty(t, resp.code(), "%s", resp.body)
					return resp.header.Get(wire.HeaderRevision)
				}
				put("kept", "1")
				if test.aheadIsUp {
					c.net.Cut(first, second)
					c.net.Cut(second, first)
				} else {
					c.crash(second)
				}
				c.waitInSync(first)
				lost := put("lost", "1")
				put("lost", "2") // this record marks the first write as committed
				if !test.aheadIsUp {
					c.powerOff(first)
				}
				c.crashFirstMonitor()
				if !test.aheadIsUp {
					c.start(second)
				}
				c.loseRegistry()
				reason := "has restarted"
				if test.aheadIsUp {
					reason = first + " is the serving primary"
				}
				requireRebuildRejected(c, second, problem.WouldLoseData, reason)
				out := c.mustRebuild(second, true)
				require.Contains(t, out.Loss, reason)
				require.Greater(t, out.Maps[0].Epoch, protocol.Epoch(1000), "epochs must not be reused, even if a node was unreachable")
				require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
				require.Equal(t, problem.NotFound, c.http.get(monitorAddress, "lost").code())
				put("after", "1")
				resp := c.http.send(http.MethodGet, address(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, lost)
				require.Equal(t, "1", string(resp.body), "new revisions must exceed the lost ones")
				if !test.aheadIsUp {
					c.start(first)
				}
				c.net.HealAll()
				c.waitInSync(first, second)
				require.Equal(t, 1, c.logs.count("a forced failover discarded this replica's history"))
				for _, name := range c.nodeNames() {
					s, err := c.http.replica(name)
					require.NoError(t, err)
					require.Equal(t, map[string]string{"kept": "1", "after": "1"}, s.values, name)
				}
			})
		})
	}
}

// The primary is running alone and partitioned from the new monitor, so a rebuild requires force. The primary learns of
// the forced rebuild as soon as it is reachable, even though it had seen a higher version.
func TestRebuild_PartitionedPrimaryRequiresForce(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		first, second := c.roles()
		c.net.Cut(first, second)
		c.net.Cut(second, first)
		c.waitInSync(first)
		c.mustPut("lost", "1")
		c.net.Cut(first, monitorName)
		c.net.Cut(monitorName, first)
		c.loseRegistry()
		requireRebuildRejected(c, second, problem.WouldLoseData, first+" is known to "+second+" but has sent no heartbeat")
		require.Empty(t, c.http.put(address(first), "lost", "2").code(), "the partitioned primary is unaware of the loss")
		c.mustRebuild(second, true)
		c.net.HealAll()
		c.setLANLatency()
		c.waitInSync(first, second)
		require.Equal(t, second, c.mapStatus().Primary)
		require.Equal(t, problem.NotFound, c.http.get(address(first), "lost").code())
	})
}

// The monitor restarts from an outdated copy of its disk.
func TestRebuild_RecoversStaleRegistry(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.stopMonitor(monitorName)
		data, copied := filepath.Join(c.dir, monitorName), filepath.Join(c.dir, "copy")
		require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
		c.startFirstMonitor()
		c.waitInSync(c.nodeNames()...)
		first, _ := c.roles()
		c.crash(first)
		c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Serving && m.Epoch == 2 })
		c.mustPut("kept", "1")
		c.start(first)
		c.waitInSync(c.nodeNames()...)

		c.crashFirstMonitor()
		c.wipeMonitor(monitorName)
		require.NoError(t, os.CopyFS(data, os.DirFS(copied)))
		c.startFirstMonitor()
		c.eventually("the stale registry is detected", func() bool { return c.logs.count("the registry is stale") > 0 })
		require.False(t, c.mapStatus().Failover.Possible)
		require.Contains(t, c.mapStatus().Failover.Reason.Error(), "understudy cluster recover")
		var serving string
		for _, name := range c.nodeNames() {
			if hb, err := c.http.heartbeat(name); err == nil && hb.Maps[0].Serving {
				serving = name
			}
		}
		requireRebuildRejected(c, first, problem.WouldLoseData, serving+" is the serving primary")
		out := c.mustRebuild(serving, false)
		require.EqualValues(t, 1003, out.Maps[0].Epoch)
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
		c.verify()
	})
}

// The only monitor restarts from a copy of its disk that is over a minute old. Since the copy was taken, the standby
// failed and the primary continued alone. Only the standby returns.
func TestStaleRegistry_DoesNotPromoteStaleStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.waitInSync(c.nodeNames()...)
		primary, standby := c.roles()
		c.stopMonitor(monitorName)
		data, copied := filepath.Join(c.dir, monitorName), filepath.Join(c.dir, "copy")
		require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
		c.startFirstMonitor()
		time.Sleep(62 * time.Second)
		c.crash(standby)
		c.mustPut("kept", "1")
		c.crash(primary)
		c.crashFirstMonitor()
		c.wipeMonitor(monitorName)
		require.NoError(t, os.CopyFS(data, os.DirFS(copied)))
		c.startFirstMonitor()
		c.start(standby)
		time.Sleep(5 * time.Minute) // by now the copy's generation exceeds the lost registry's
		require.EqualValues(t, 1, c.mapStatus().Epoch)
		require.Contains(t, c.mapStatus().Failover.Reason.Error(), standby+" has seen a newer registry")
		requireRebuildRejected(c, standby, problem.WouldLoseData, primary)

		c.start(primary)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 1, c.mapStatus().Epoch, "recovery must require an operator")
		c.mustRebuild("", true)
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
		c.verify()
	})
}

// All three monitors lose their disks. The rebuild request is sent to a follower.
func TestRebuild_AfterAllMonitorsLoseDisks(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		l := c.startLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		primary, _ := c.roles()
		c.loseRegistry()
		resp := c.http.send(http.MethodPost, monitorAt(c.followers()[0])+wire.PathRebuild, `{"node":"`+primary+`","reason":"fire"}`)
		require.Empty(t, resp.code(), "%s", resp.body)
		c.waitInSync(c.nodeNames()...)
		leader := c.leader()
		c.crashMonitor(leader)
		c.crash(primary)
		c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
		c.startMonitor(leader)
		c.start(primary)
		c.waitInSync(c.nodeNames()...)
		l.stop()
		c.verify()
	})
}

// A node starts with an empty disk while the registry is lost. The monitor must not bootstrap an empty map alongside
// the existing one. The node has joined the new cluster by then, and moves to the rebuilt one.
func TestLostRegistry_DefersBootstrap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.mustPut("kept", "1")
		primary, _ := c.roles()
		empty := "app3"
		require.NotEqual(t, primary, empty)
		for _, other := range []string{"app1", "app2"} { // they would tell it which cluster it belongs to
			c.net.Cut(empty, other)
			c.net.Cut(other, empty)
		}
		c.crash(empty)
		c.wipe(empty)
		c.waitInSync("app1", "app2")
		c.crashFirstMonitor()
		c.start(empty)
		c.loseRegistry()
		require.Empty(t, c.mapStatus().Members)
		require.NotZero(t, c.logs.count("bootstrap-deferred"))
		requireRebuildRejected(c, primary, problem.WouldLoseData, empty+" is known to app1 but has sent no heartbeat")
		c.mustRebuild(primary, true)
		c.net.HealAll()
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, "1", string(c.http.get(monitorAddress, "kept").body))
		c.verify()
	})
}

// A node that was down during the rebuild rejoins automatically.
func TestRebuild_AbsentNodeRejoins(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, _ := c.roles()
		c.mustPut("kept", "1")
		c.crash("app3")
		c.waitInSync("app1", "app2")
		c.loseRegistry()
		requireRebuildRejected(c, primary, problem.WouldLoseData, "app3")
		c.mustRebuild(primary, true)
		c.waitInSync("app1", "app2")
		c.mustPut("kept", "2")
		c.start("app3")
		c.waitInSync(c.nodeNames()...)
		require.Zero(t, c.logs.count("a forced failover discarded this replica's history"), "the node had no divergent records")
		c.verify()
	})
}
