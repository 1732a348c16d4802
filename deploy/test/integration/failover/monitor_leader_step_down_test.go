package failover

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol/registry"
)

// Only the leader misses the primary's heartbeats. Another monitor becomes the leader, and there is no failover.
func TestLeader_StepsDownIfPartitionedFromPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, _ := c.Roles()
		leader := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		l := c.Clients.StartLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		c.Net.CutBoth(leader, primary)
		time.Sleep(5 * time.Second)
		require.NotEqual(t, leader, c.Monitors.Leader())
		require.EqualValues(t, 1, c.MapStatus().Epoch, "unexpected failover")
		l.Stop()
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		require.True(t, slices.ContainsFunc(c.Monitors.History(), func(e registry.HistoryEvent) bool {
			return e.Kind == registry.KindLeaderTransferred && e.Node == primary
		}))
		c.Net.HealAll()
		c.Verify()
	})
}

// If no monitor receives the primary's heartbeats, consulting the other monitors must not prevent the failover.
func TestLeader_FailsOverIfNoMonitorReachesPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, _ := c.Roles()
		leader := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		pause := c.Clients.MeasurePause("p", func() {
			time.Sleep(300 * time.Millisecond)
			c.Nodes.PowerOff(primary)
			time.Sleep(2 * time.Second)
		})
		require.Less(t, pause, time.Second)
		require.Equal(t, leader, c.Monitors.Leader())
		c.Nodes.Start(primary)
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch)
	})
}
