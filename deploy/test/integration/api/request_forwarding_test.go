package api

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// A monitor that cannot reach the nodes forwards requests through another process, and returns to the direct route once
// it can.
func TestForwarding_MonitorPartitionedFromNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		cut := c.Monitors.Followers()[0]
		c.LoadTarget = framework.MonitorAt(cut)
		l := c.Clients.StartLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		c.Network.PartitionFromNodes(cut)
		time.Sleep(5 * time.Second)
		ackedBefore := c.Ledger.Acknowledged()
		time.Sleep(time.Second)
		require.Greater(t, c.Ledger.Acknowledged(), ackedBefore)
		require.Positive(t, c.Logs.Count("routing requests through another process"))
		c.Net.HealAll()
		time.Sleep(5 * time.Second)
		l.Stop()
		require.Positive(t, c.Logs.Count("direct route to primary restored"))
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		c.WaitHealthy()
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch, "unexpected failover")
	})
}

// A standby that can reach the monitor but not the primary forwards requests through the monitor.
func TestForwarding_StandbyPartitionedFromPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		c.LoadTarget = framework.NodeAt(standby)
		pause := c.Clients.MeasurePause("w", func() {
			time.Sleep(time.Second)
			c.Net.CutBoth(primary, standby)
			time.Sleep(6 * time.Second)
		})
		require.Less(t, pause, 5*time.Second)
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		c.Net.HealAll()
		c.Verify()
	})
}
