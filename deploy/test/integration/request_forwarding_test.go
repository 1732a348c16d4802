package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// A monitor that cannot reach the nodes forwards requests through another process, and returns to the direct route once
// it can.
func TestForwarding_MonitorPartitionedFromNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		cut := c.followers()[0]
		c.loadTarget = monitorAt(cut)
		l := c.startLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		partitionFromNodes(c, cut)
		time.Sleep(5 * time.Second)
		ackedBefore := c.ledger.acknowledged()
		time.Sleep(time.Second)
		require.Greater(t, c.ledger.acknowledged(), ackedBefore)
		require.Positive(t, c.logs.count("routing requests through another process"))
		c.net.HealAll()
		time.Sleep(5 * time.Second)
		l.stop()
		require.Positive(t, c.logs.count("direct route to primary restored"))
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		c.waitHealthy()
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch, "unexpected failover")
	})
}

// A standby that can reach the monitor but not the primary forwards requests through the monitor.
func TestForwarding_StandbyPartitionedFromPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		c.loadTarget = address(standby)
		pause := c.measurePause("w", func() {
			time.Sleep(time.Second)
			c.net.CutBoth(primary, standby)
			time.Sleep(6 * time.Second)
		})
		require.Less(t, pause, 5*time.Second)
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		c.net.HealAll()
		c.verify()
	})
}
