package failover

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// Three identical monitors that start simultaneously elect a leader within a second, regardless of the randomized
// election timeouts.
func TestElection_CompletesWithinSecondOfStart(t *testing.T) {
	t.Parallel()
	for range testsize.Choose(t, 1, 10) {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			c := framework.NewCluster(t, dir, framework.ThreeMonitors())
			start := time.Now()
			for _, name := range c.Monitors.Names() {
				c.Monitors.Start(name)
			}
			c.Eventually("a leader", func() bool { return c.Monitors.Leader() != "" })
			require.Less(t, time.Since(start), time.Second)
		})
	}
}

// The leader crashes while clients use another monitor. No request fails.
func TestLeaderCrash_NoRequestsFail(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		leader := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		l := c.Clients.StartLoad("load", 3)
		time.Sleep(time.Second)
		c.Monitors.Crash(leader)
		start := time.Now()
		c.Eventually("another leader", func() bool { next := c.Monitors.Leader(); return next != "" && next != leader })
		t.Logf("another leader after %s", time.Since(start))
		time.Sleep(time.Second)
		l.Stop()
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		c.Monitors.Start(leader)
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

// The leader and the primary crash simultaneously. A new leader is elected and performs the failover.
func TestLeaderCrash_TogetherWithPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for range testsize.Choose(t, 1, 10) {
		framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
			c.Network.SetLANLatency()
			leader := c.Monitors.Leader()
			c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
			primary, _ := c.Roles()
			pause := c.Clients.MeasurePause("p", func() {
				time.Sleep(300 * time.Millisecond)
				c.Monitors.Crash(leader)
				c.Nodes.Crash(primary)
				time.Sleep(3 * time.Second)
			})
			t.Logf("pause %s", pause)
			require.Less(t, pause, 1500*time.Millisecond)
			require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
			c.Monitors.Start(leader)
			c.Nodes.Start(primary)
			c.Verify()
			require.EqualValues(t, 2, c.MapStatus().Epoch)
		})
	}
}
