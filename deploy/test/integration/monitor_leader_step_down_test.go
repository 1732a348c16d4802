package integration

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry"
)

// Only the leader misses the primary's heartbeats. Another monitor becomes the leader, and there is no failover.
func TestLeader_StepsDownIfPartitionedFromPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, _ := c.roles()
		leader := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		l := c.startLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		c.net.CutBoth(leader, primary)
		time.Sleep(5 * time.Second)
		require.NotEqual(t, leader, c.leader())
		require.EqualValues(t, 1, c.mapStatus().Epoch, "unexpected failover")
		l.stop()
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		require.True(t, slices.ContainsFunc(c.history(), func(e registry.HistoryEvent) bool {
			return e.Kind == registry.KindLeaderTransferred && e.Node == primary
		}))
		c.net.HealAll()
		c.verify()
	})
}

// If no monitor receives the primary's heartbeats, consulting the other monitors must not prevent the failover.
func TestLeader_FailsOverIfNoMonitorReachesPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, _ := c.roles()
		leader := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		pause := c.measurePause("p", func() {
			time.Sleep(300 * time.Millisecond)
			c.powerOff(primary)
			time.Sleep(2 * time.Second)
		})
		require.Less(t, pause, time.Second)
		require.Equal(t, leader, c.leader())
		c.start(primary)
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch)
	})
}
