package operations

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func requireRebuildRejected(c *framework.Cluster, node string, code problem.Code, reason string) {
	c.T.Helper()
	resp := c.Admin.Rebuild(node, false)
	require.Equal(c.T, code, resp.Code(), "%s", resp.Body)
	require.ErrorContains(c.T, resp.Failure(), reason)
}

// The monitor loses its disk under load while both nodes keep running. The new monitor rejects them and logs the
// remedy, clients that can reach the nodes are unaffected, and the rebuild preserves every acknowledged write.
func TestRebuild_RecoversLostRegistryUnderLoad(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		lib := c.Clients.Library()
		defer lib.Close()
		k := c.Clients.StartCounters(lib, 3)
		l := c.Clients.StartLoad("load", 3)
		time.Sleep(time.Second)
		primary, standby := c.Roles()
		cluster := c.HTTP.Cluster().Cluster
		c.Monitors.LoseRegistry()

		now := c.HTTP.Cluster()
		require.NotEqual(t, cluster, now.Cluster)
		require.Empty(t, now.Nodes, "an empty registry must reject nodes with data")
		require.Len(t, now.Rejected, 2)
		require.ElementsMatch(t, c.Nodes.Names(), now.NodesForRebuild())
		require.NotZero(t, c.Logs.Count("understudy cluster recover"), "the log should name the remedy")
		c.RequireMetric(framework.MonitorAddress, `understudy_has_primary{map="default"} 0`)
		c.RequireMetric(framework.NodeAt(primary), `understudy_monitors_reachable 0`) // UnderstudyMonitorsUnreachable
		requireRebuildRejected(c, standby, problem.WouldLoseData, primary+" is the serving primary")
		require.Equal(t, problem.NotFound, c.Admin.Rebuild("app9", true).Code())

		out := c.Admin.MustRebuild(primary, false)
		require.Equal(t, cluster, out.Cluster)
		require.Empty(t, out.Loss)
		c.WaitInSync(c.Nodes.Names()...)
		time.Sleep(time.Second)
		l.Stop()
		k.Stop()
		require.Less(t, k.MaxLatency, time.Second, "clients of the nodes should not need the monitor")
		c.Verify()
		m := c.MapStatus()
		require.EqualValues(t, 1002, m.Epoch, "epochs must not be reused")
		require.Equal(t, primary, m.Primary)
		require.Empty(t, c.HTTP.Cluster().Rejected)
		require.True(t, slices.ContainsFunc(c.Monitors.History(), func(e registry.HistoryEvent) bool { return e.Kind == registry.KindRebuilt }))

		c.Nodes.Crash(primary) // failover works again
		c.Eventually("the standby serves", func() bool { m := c.MapStatus(); return m.Serving && m.Primary == standby })
		c.Clients.MustPut("after", "1")
		c.Nodes.Start(primary)
		c.Verify()
		require.Equal(t, problem.StaleVersion, c.Admin.Rebuild(standby, true).Code(), "the registry is in use")
	})
}

// Only a lagging node survives. A forced rebuild from it loses the writes that it lacks, as the response warns, and the
// node that has those writes discards them when it returns.
func TestRebuild_ForcedFromLaggingNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name      string
		aheadIsUp bool // the node that is ahead also sends heartbeats
	}{{"alone", false}, {"with a more recent node running", true}} {
		t.Run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				first, second := c.Roles()
				put := func(key, value string) string {
					resp := c.HTTP.Put(framework.MonitorAddress, key, value)
					require.Empty(t, resp.Code(), "%s", resp.Body)
					return resp.Header.Get(wire.HeaderRevision)
				}
				put("kept", "1")
				if test.aheadIsUp {
					c.Net.Cut(first, second)
					c.Net.Cut(second, first)
				} else {
					c.Nodes.Crash(second)
				}
				c.WaitInSync(first)
				lost := put("lost", "1")
				put("lost", "2") // this record marks the first write as committed
				if !test.aheadIsUp {
					c.Nodes.PowerOff(first)
				}
				c.Monitors.CrashFirst()
				if !test.aheadIsUp {
					c.Nodes.Start(second)
				}
				c.Monitors.LoseRegistry()
				reason := "has restarted"
				if test.aheadIsUp {
					reason = first + " is the serving primary"
				}
				requireRebuildRejected(c, second, problem.WouldLoseData, reason)
				out := c.Admin.MustRebuild(second, true)
				require.Contains(t, out.Loss, reason)
				require.Greater(t, out.Maps[0].Epoch, protocol.Epoch(1000), "epochs must not be reused, even if a node was unreachable")
				require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
				require.Equal(t, problem.NotFound, c.HTTP.Get(framework.MonitorAddress, "lost").Code())
				put("after", "1")
				resp := c.HTTP.Send(http.MethodGet, framework.NodeAt(second)+"/v1/kv/kept", "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, lost)
				require.Equal(t, "1", string(resp.Body), "new revisions must exceed the lost ones")
				if !test.aheadIsUp {
					c.Nodes.Start(first)
				}
				c.Net.HealAll()
				c.WaitInSync(first, second)
				require.Equal(t, 1, c.Logs.Count("a forced failover discarded this replica's history"))
				for _, name := range c.Nodes.Names() {
					s, err := c.HTTP.Replica(name)
					require.NoError(t, err)
					require.Equal(t, map[string]string{"kept": "1", "after": "1"}, s.Values, name)
				}
			})
		})
	}
}

// The primary is running alone and partitioned from the new monitor, so a rebuild requires force. The primary learns of
// the forced rebuild as soon as it is reachable, even though it had seen a higher version.
func TestRebuild_PartitionedPrimaryRequiresForce(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		first, second := c.Roles()
		c.Net.Cut(first, second)
		c.Net.Cut(second, first)
		c.WaitInSync(first)
		c.Clients.MustPut("lost", "1")
		c.Net.Cut(first, framework.MonitorName)
		c.Net.Cut(framework.MonitorName, first)
		c.Monitors.LoseRegistry()
		requireRebuildRejected(c, second, problem.WouldLoseData, first+" is known to "+second+" but has sent no heartbeat")
		require.Empty(t, c.HTTP.Put(framework.NodeAt(first), "lost", "2").Code(), "the partitioned primary is unaware of the loss")
		c.Admin.MustRebuild(second, true)
		c.Net.HealAll()
		c.Network.SetLANLatency()
		c.WaitInSync(first, second)
		require.Equal(t, second, c.MapStatus().Primary)
		require.Equal(t, problem.NotFound, c.HTTP.Get(framework.NodeAt(first), "lost").Code())
	})
}

// The monitor restarts from an outdated copy of its disk.
func TestRebuild_RecoversStaleRegistry(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Monitors.Stop(framework.MonitorName)
		data, copied := filepath.Join(c.Dir, framework.MonitorName), filepath.Join(c.Dir, "copy")
		require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
		c.Monitors.StartFirst()
		c.WaitInSync(c.Nodes.Names()...)
		first, _ := c.Roles()
		c.Nodes.Crash(first)
		c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Serving && m.Epoch == 2 })
		c.Clients.MustPut("kept", "1")
		c.Nodes.Start(first)
		c.WaitInSync(c.Nodes.Names()...)

		c.Monitors.CrashFirst()
		c.Monitors.Wipe(framework.MonitorName)
		require.NoError(t, os.CopyFS(data, os.DirFS(copied)))
		c.Monitors.StartFirst()
		c.Eventually("the stale registry is detected", func() bool { return c.Logs.Count("the registry is stale") > 0 })
		require.False(t, c.MapStatus().Failover.Possible)
		require.Contains(t, c.MapStatus().Failover.Reason.Error(), "understudy cluster recover")
		var serving string
		for _, name := range c.Nodes.Names() {
			if hb, err := c.HTTP.Heartbeat(name); err == nil && hb.Maps[0].Serving {
				serving = name
			}
		}
		requireRebuildRejected(c, first, problem.WouldLoseData, serving+" is the serving primary")
		out := c.Admin.MustRebuild(serving, false)
		require.EqualValues(t, 1003, out.Maps[0].Epoch)
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
		c.Verify()
	})
}

// The only monitor restarts from a copy of its disk that is over a minute old. Since the copy was taken, the standby
// failed and the primary continued alone. Only the standby returns.
func TestStaleRegistry_DoesNotPromoteStaleStandby(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.WaitInSync(c.Nodes.Names()...)
		primary, standby := c.Roles()
		c.Monitors.Stop(framework.MonitorName)
		data, copied := filepath.Join(c.Dir, framework.MonitorName), filepath.Join(c.Dir, "copy")
		require.NoError(t, os.CopyFS(copied, os.DirFS(data)))
		c.Monitors.StartFirst()
		time.Sleep(62 * time.Second)
		c.Nodes.Crash(standby)
		c.Clients.MustPut("kept", "1")
		c.Nodes.Crash(primary)
		c.Monitors.CrashFirst()
		c.Monitors.Wipe(framework.MonitorName)
		require.NoError(t, os.CopyFS(data, os.DirFS(copied)))
		c.Monitors.StartFirst()
		c.Nodes.Start(standby)
		time.Sleep(5 * time.Minute) // by now the copy's generation exceeds the lost registry's
		require.EqualValues(t, 1, c.MapStatus().Epoch)
		require.Contains(t, c.MapStatus().Failover.Reason.Error(), standby+" has seen a newer registry")
		requireRebuildRejected(c, standby, problem.WouldLoseData, primary)

		c.Nodes.Start(primary)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 1, c.MapStatus().Epoch, "recovery must require an operator")
		c.Admin.MustRebuild("", true)
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
		c.Verify()
	})
}

// All three monitors lose their disks. The rebuild request is sent to a follower.
func TestRebuild_AfterAllMonitorsLoseDisks(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		l := c.Clients.StartLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		primary, _ := c.Roles()
		c.Monitors.LoseRegistry()
		resp := c.HTTP.Send(http.MethodPost, framework.MonitorAt(c.Monitors.Followers()[0])+wire.PathRebuild, `{"node":"`+primary+`","reason":"fire"}`)
		require.Empty(t, resp.Code(), "%s", resp.Body)
		c.WaitInSync(c.Nodes.Names()...)
		leader := c.Monitors.Leader()
		c.Monitors.Crash(leader)
		c.Nodes.Crash(primary)
		c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
		c.Monitors.Start(leader)
		c.Nodes.Start(primary)
		c.WaitInSync(c.Nodes.Names()...)
		l.Stop()
		c.Verify()
	})
}

// A node starts with an empty disk while the registry is lost. The monitor must not bootstrap an empty map alongside
// the existing one. The node has joined the new cluster by then, and moves to the rebuilt one.
func TestLostRegistry_DefersBootstrap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Clients.MustPut("kept", "1")
		primary, _ := c.Roles()
		empty := "app3"
		require.NotEqual(t, primary, empty)
		for _, other := range []string{"app1", "app2"} { // they would tell it which cluster it belongs to
			c.Net.Cut(empty, other)
			c.Net.Cut(other, empty)
		}
		c.Nodes.Crash(empty)
		c.Nodes.Wipe(empty)
		c.WaitInSync("app1", "app2")
		c.Monitors.CrashFirst()
		c.Nodes.Start(empty)
		c.Monitors.LoseRegistry()
		require.Empty(t, c.MapStatus().Members)
		require.NotZero(t, c.Logs.Count("bootstrap-deferred"))
		requireRebuildRejected(c, primary, problem.WouldLoseData, empty+" is known to app1 but has sent no heartbeat")
		c.Admin.MustRebuild(primary, true)
		c.Net.HealAll()
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, "1", string(c.HTTP.Get(framework.MonitorAddress, "kept").Body))
		c.Verify()
	})
}

// A node that was down during the rebuild rejoins automatically.
func TestRebuild_AbsentNodeRejoins(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, _ := c.Roles()
		c.Clients.MustPut("kept", "1")
		c.Nodes.Crash("app3")
		c.WaitInSync("app1", "app2")
		c.Monitors.LoseRegistry()
		requireRebuildRejected(c, primary, problem.WouldLoseData, "app3")
		c.Admin.MustRebuild(primary, true)
		c.WaitInSync("app1", "app2")
		c.Clients.MustPut("kept", "2")
		c.Nodes.Start("app3")
		c.WaitInSync(c.Nodes.Names()...)
		require.Zero(t, c.Logs.Count("a forced failover discarded this replica's history"), "the node had no divergent records")
		c.Verify()
	})
}
