package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// leaveStandbyBehind lets the primary continue alone, which only m1 and m2 record, and then crashes all three. The
// standby is left without an acknowledged write.
func leaveStandbyBehind(c *cluster) (primary, standby string) {
	primary, standby = c.roles()
	c.mustPut("key", "before")
	c.crashMonitor("m3")
	c.eventually("the remaining two elect a leader", func() bool { return c.leader() != "" })
	c.crash(standby)
	c.waitInSync(primary)
	c.mustPut("key", "acknowledged")
	time.Sleep(3 * time.Second) // let m1 and m2 poll each other
	c.crashMonitor("m1")
	c.crashMonitor("m2")
	c.crash(primary)
	return primary, standby
}

// A monitor that lost part of its disk must not vote for a peer that missed committed entries, so a standby that lacks
// a write is never promoted.
func TestRaftLog_LossPreventsVoting(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for name, lost := range map[string][]string{
		"the log":         {"registry.db"},
		"everything else": {"identity.json", "snapshots"},
		"everything":      {"."},
	} {
		run(name, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
				primary, standby := leaveStandbyBehind(c)
				c.removeMonitorFiles("m2", lost...)
				c.startMonitor("m2")
				c.startMonitor("m3")
				c.start(standby)
				time.Sleep(10 * time.Second)
				if name != "everything else" { // the log alone is sufficient
					require.Empty(t, c.http.clusterAt(monitorAt("m3")).Leader)
				}
				require.NotEqual(t, "before", string(c.http.get(monitorAt("m3"), "key").body))

				c.startMonitor("m1")
				c.start(primary)
				c.waitReady(c.monitorNames()...)
				c.waitInSync(c.nodeNames()...)
				require.Equal(t, "acknowledged", string(c.http.get(monitorAddress, "key").body))
				c.verify()
			})
		})
	}
}

// A monitor is restored from an older copy of its disk. It restarts as a new monitor as soon as it contacts a peer that
// saw it with a longer log, regardless of which starts first.
func TestRaftLog_RollbackPreventsVoting(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for name, order := range map[string][]string{
		"it starts last":  {"m1", "m3", "m2"},
		"it starts first": {"m2", "m1", "m3"},
	} {
		run(name, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
				c.copyMonitor("m2")
				time.Sleep(2 * time.Second)
				primary, standby := leaveStandbyBehind(c)
				c.restoreMonitor("m2")
				c.start(standby)
				for _, m := range order {
					c.startMonitor(m)
				}
				c.waitReady(c.monitorNames()...)
				require.Equal(t, 1, c.logs.count("restarting as a new monitor"))
				require.Equal(t, 1, c.logs.count("add voter m2"))
				time.Sleep(5 * time.Second)
				require.NotEqual(t, "before", string(c.http.get(monitorAddress, "key").body))
				c.start(primary)
				c.waitInSync(c.nodeNames()...)
				require.Equal(t, "acknowledged", string(c.http.get(monitorAddress, "key").body))
				c.verify()
			})
		})
	}
}

// A removed monitor that returns with an empty disk stays out of the cluster until it is added.
func TestMembership_RemovedMonitorCannotRejoin(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		removed := c.followers()[0]
		resp := c.admin(http.MethodDelete, wire.PathMonitors+"/"+removed, "")
		require.Empty(t, resp.code(), string(resp.body))
		c.crashMonitor(removed)
		c.wipeMonitor(removed)
		c.startMonitor(removed)
		time.Sleep(10 * time.Second)
		require.Len(t, c.http.clusterAt(monitorAt(c.leader())).Monitors, 2)
		require.False(t, c.ready(removed))
		resp = c.admin(http.MethodPost, wire.PathMonitors, `{"name":"`+removed+`","address":"`+monitorAt(removed)+`"}`)
		require.Empty(t, resp.code(), string(resp.body))
		c.waitReady(removed)
		c.verify()
	})
}

// If all monitors, or all but one, lose their logs, the registry must be rebuilt from the nodes.
func TestRaftLog_QuorumLossRequiresRebuild(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		primary, _ := c.roles()
		c.mustPut("key", "kept")
		for _, m := range c.monitorNames() {
			c.crashMonitor(m)
		}
		for _, m := range c.monitorNames() {
			if m != "m3" {
				c.removeMonitorFiles(m, "registry.db")
			}
			c.startMonitor(m)
		}
		time.Sleep(5 * time.Second)
		resp := c.http.send(http.MethodPost, monitorAt("m3")+"/v1/switchover", "{}")
		require.Contains(t, string(resp.body), "[m1 m2] have lost their logs")
		require.Contains(t, string(resp.body), "understudy cluster recover")
		for _, m := range c.monitorNames() {
			c.crashMonitor(m)
			c.removeMonitorFiles(m, ".")
			c.startMonitor(m)
		}
		c.eventually("a leader", func() bool { return c.leader() != "" })
		time.Sleep(2 * time.Second)
		c.mustRebuild(primary, false)
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, "kept", string(c.http.get(monitorAddress, "key").body))
		c.verify()
	})
}
