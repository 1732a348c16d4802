package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/wire"
)

// leaveStandbyBehind lets the primary continue alone, which only m1 and m2 record, and then crashes all three. The
// standby is left without an acknowledged write.
func leaveStandbyBehind(c *framework.Cluster) (primary, standby string) {
	primary, standby = c.Roles()
	c.Clients.MustPut("key", "before")
	c.Monitors.Crash("m3")
	c.Eventually("the remaining two elect a leader", func() bool { return c.Monitors.Leader() != "" })
	c.Nodes.Crash(standby)
	c.WaitInSync(primary)
	c.Clients.MustPut("key", "acknowledged")
	time.Sleep(3 * time.Second) // let m1 and m2 poll each other
	c.Monitors.Crash("m1")
	c.Monitors.Crash("m2")
	c.Nodes.Crash(primary)
	return primary, standby
}

// A monitor that lost part of its disk must not vote for a peer that missed committed entries, so a standby that lacks
// a write is never promoted.
func TestRaftLog_LossPreventsVoting(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for name, lost := range map[string][]string{
		"the log":         {"registry.db"},
		"everything else": {"identity.json", "snapshots"},
		"everything":      {"."},
	} {
		run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
				primary, standby := leaveStandbyBehind(c)
				c.Monitors.RemoveFiles("m2", lost...)
				c.Monitors.Start("m2")
				c.Monitors.Start("m3")
				c.Nodes.Start(standby)
				time.Sleep(10 * time.Second)
				if name != "everything else" { // the log alone is sufficient
					require.Empty(t, c.HTTP.ClusterAt(framework.MonitorAt("m3")).Leader)
				}
				require.NotEqual(t, "before", string(c.HTTP.Get(framework.MonitorAt("m3"), "key").Body))

				c.Monitors.Start("m1")
				c.Nodes.Start(primary)
				c.Monitors.WaitReady(c.Monitors.Names()...)
				c.WaitInSync(c.Nodes.Names()...)
				require.Equal(t, "acknowledged", string(c.HTTP.Get(framework.MonitorAddress, "key").Body))
				c.Verify()
			})
		})
	}
}

// A monitor is restored from an older copy of its disk. It restarts as a new monitor as soon as it contacts a peer that
// saw it with a longer log, regardless of which starts first.
func TestRaftLog_RollbackPreventsVoting(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for name, order := range map[string][]string{
		"it starts last":  {"m1", "m3", "m2"},
		"it starts first": {"m2", "m1", "m3"},
	} {
		run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
				c.Monitors.Copy("m2")
				time.Sleep(2 * time.Second)
				primary, standby := leaveStandbyBehind(c)
				c.Monitors.Restore("m2")
				c.Nodes.Start(standby)
				for _, m := range order {
					c.Monitors.Start(m)
				}
				c.Monitors.WaitReady(c.Monitors.Names()...)
				require.Equal(t, 1, c.Logs.Count("restarting as a new monitor"))
				require.Equal(t, 1, c.Logs.Count("add voter m2"))
				time.Sleep(5 * time.Second)
				require.NotEqual(t, "before", string(c.HTTP.Get(framework.MonitorAddress, "key").Body))
				c.Nodes.Start(primary)
				c.WaitInSync(c.Nodes.Names()...)
				require.Equal(t, "acknowledged", string(c.HTTP.Get(framework.MonitorAddress, "key").Body))
				c.Verify()
			})
		})
	}
}

// A removed monitor that returns with an empty disk stays out of the cluster until it is added.
func TestMembership_RemovedMonitorCannotRejoin(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		removed := c.Monitors.Followers()[0]
		resp := c.Admin.Send(http.MethodDelete, wire.PathMonitors+"/"+removed, "")
		require.Empty(t, resp.Code(), string(resp.Body))
		c.Monitors.Crash(removed)
		c.Monitors.Wipe(removed)
		c.Monitors.Start(removed)
		time.Sleep(10 * time.Second)
		require.Len(t, c.HTTP.ClusterAt(framework.MonitorAt(c.Monitors.Leader())).Monitors, 2)
		require.False(t, c.Monitors.Ready(removed))
		resp = c.Admin.Send(http.MethodPost, wire.PathMonitors, `{"name":"`+removed+`","address":"`+framework.MonitorAt(removed)+`"}`)
		require.Empty(t, resp.Code(), string(resp.Body))
		c.Monitors.WaitReady(removed)
		c.Verify()
	})
}

// If all monitors, or all but one, lose their logs, the registry must be rebuilt from the nodes.
func TestRaftLog_QuorumLossRequiresRebuild(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		primary, _ := c.Roles()
		c.Clients.MustPut("key", "kept")
		for _, m := range c.Monitors.Names() {
			c.Monitors.Crash(m)
		}
		for _, m := range c.Monitors.Names() {
			if m != "m3" {
				c.Monitors.RemoveFiles(m, "registry.db")
			}
			c.Monitors.Start(m)
		}
		time.Sleep(5 * time.Second)
		resp := c.HTTP.Send(http.MethodPost, framework.MonitorAt("m3")+"/v1/switchover", "{}")
		require.Contains(t, string(resp.Body), "[m1 m2] have lost their logs")
		require.Contains(t, string(resp.Body), "understudy cluster recover")
		for _, m := range c.Monitors.Names() {
			c.Monitors.Crash(m)
			c.Monitors.RemoveFiles(m, ".")
			c.Monitors.Start(m)
		}
		c.Eventually("a leader", func() bool { return c.Monitors.Leader() != "" })
		time.Sleep(2 * time.Second)
		c.Admin.MustRebuild(primary, false)
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, "kept", string(c.HTTP.Get(framework.MonitorAddress, "key").Body))
		c.Verify()
	})
}
