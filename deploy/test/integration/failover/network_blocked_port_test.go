package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// A primary whose port is blocked loses its standby before the monitor finds it unreachable. The standby must remain in
// sync regardless of when, between two reachability checks, the firewall rule takes effect.
func TestBlockedPort_PrimaryIsReplaced(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range []time.Duration{10 * time.Millisecond, 500 * time.Millisecond, 990 * time.Millisecond} {
		run(after.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				c.Clients.MustPut("before", "v")
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second + after)))
				require.True(t, c.MapStatus().Failover.Possible)
				open, closedAt := c.Network.ClosePort(primary), time.Now()
				c.Eventually("the standby serves", func() bool { m := c.MapStatus(); return m.Primary == standby && m.Serving })
				require.Less(t, time.Since(closedAt), 4500*time.Millisecond)
				c.Clients.MustPut("after", "v")
				open()
				c.Verify()
			})
		})
	}
}

// The new leader defers the removal again until its own reachability checks complete.
func TestBlockedPort_FailoverSurvivesLeaderChange(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		leader := c.Monitors.Leader()
		open := c.Network.ClosePort(primary)
		time.Sleep(2 * time.Second)
		c.Monitors.Crash(leader)
		c.Eventually("the standby serves", func() bool { m := c.MapStatus(); return m.Primary == standby && m.Serving })
		c.Monitors.Start(leader)
		open()
		c.Verify()
	})
}

// The primary loses a standby that is still sending heartbeats. If the primary responds to the monitor, the removal
// proceeds without waiting for a retry. If only the monitor cannot connect to it, the removal is deferred for five
// seconds.
func TestBlockedPort_DefersStandbyRemoval(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		removal := func() time.Duration {
			c.Net.CutBoth(primary, standby)
			start := time.Now()
			c.Clients.MustPut("key", "v")
			require.Equal(t, []string{primary}, c.MapStatus().InSync)
			return time.Since(start)
		}
		require.Less(t, removal(), 550*time.Millisecond)
		c.Net.HealAll()
		c.WaitInSync(c.Nodes.Names()...)
		for _, name := range c.Nodes.Names() { // All nodes are equally unreachable, so there is no failover.
			c.Net.Filter(name, true)
		}
		require.InDelta(t, 5.5, removal().Seconds(), 0.2)
		for _, name := range c.Nodes.Names() {
			c.Net.Filter(name, false)
		}
		c.Net.HealAll()
		c.Verify()
	})
}
