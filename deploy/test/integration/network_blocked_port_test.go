package integration

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/testkit/testsize"
)

// closePrimaryPort blocks the primary's port for a random duration, ranging from too short for a failover to longer
// than the request timeout.
func (c *chaos) closePrimaryPort() {
	if primary := c.mapStatus().Primary; slices.Contains(c.nodeNames(), primary) {
		open, duration := c.closePort(primary), time.Duration(c.rng.Int64N(int64(7*time.Second)))
		c.background.Go(func() {
			time.Sleep(duration)
			open()
			time.Sleep(2 * failover.ReachabilityInterval) // The next reachability check clears the problem from the status.
		})
	}
}

// A primary whose port is blocked loses its standby before the monitor finds it unreachable. The standby must remain in
// sync regardless of when, between two reachability checks, the firewall rule takes effect.
func TestBlockedPort_PrimaryIsReplaced(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range []time.Duration{10 * time.Millisecond, 500 * time.Millisecond, 990 * time.Millisecond} {
		run(after.String(), func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				c.mustPut("before", "v")
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second + after)))
				require.True(t, c.mapStatus().Failover.Possible)
				open, closedAt := c.closePort(primary), time.Now()
				c.eventually("the standby serves", func() bool { m := c.mapStatus(); return m.Primary == standby && m.Serving })
				require.Less(t, time.Since(closedAt), 4500*time.Millisecond)
				c.mustPut("after", "v")
				open()
				c.verify()
			})
		})
	}
}

// The new leader defers the removal again until its own reachability checks complete.
func TestBlockedPort_FailoverSurvivesLeaderChange(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		leader := c.leader()
		open := c.closePort(primary)
		time.Sleep(2 * time.Second)
		c.crashMonitor(leader)
		c.eventually("the standby serves", func() bool { m := c.mapStatus(); return m.Primary == standby && m.Serving })
		c.startMonitor(leader)
		open()
		c.verify()
	})
}

// The primary loses a standby that is still sending heartbeats. If the primary responds to the monitor, the removal
// proceeds without waiting for a retry. If only the monitor cannot connect to it, the removal is deferred for five
// seconds.
func TestBlockedPort_DefersStandbyRemoval(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		removal := func() time.Duration {
			c.net.CutBoth(primary, standby)
			start := time.Now()
			c.mustPut("key", "v")
			require.Equal(t, []string{primary}, c.mapStatus().InSync)
			return time.Since(start)
		}
		require.Less(t, removal(), 550*time.Millisecond)
		c.net.HealAll()
		c.waitInSync(c.nodeNames()...)
		for _, name := range c.nodeNames() { // All nodes are equally unreachable, so there is no failover.
			c.net.Filter(name, true)
		}
		require.InDelta(t, 5.5, removal().Seconds(), 0.2)
		for _, name := range c.nodeNames() {
			c.net.Filter(name, false)
		}
		c.net.HealAll()
		c.verify()
	})
}
