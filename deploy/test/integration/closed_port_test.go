package integration

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/testkit/testsize"
)

// closePort has a firewall drop everything to a node's port, also on the connections that exist.
func (c *cluster) closePort(name string) (open func()) {
	c.logs.note("the port of " + name + " is closed")
	host := c.http.host(name)
	c.net.ClosePorts(host)
	return func() {
		c.logs.note("the port of " + name + " is open")
		c.net.OpenPorts(host)
	}
}

// closePrimaryPort closes the primary's port for a while: too short for a failover, or longer than a hold.
func (c *chaos) closePrimaryPort() {
	if primary := c.mapStatus().Primary; slices.Contains(c.names(), primary) {
		open, lasts := c.closePort(primary), time.Duration(c.rng.Int64N(int64(7*time.Second)))
		c.background.Go(func() {
			time.Sleep(lasts)
			open()
			time.Sleep(2 * failover.ReachInterval) // The next reach check ends the problem in the status.
		})
	}
}

// The primary of a closed port loses its standby before the monitor finds it closed. The standby must stay in sync,
// whenever between two reach checks the firewall is loaded.
func TestBlockedPort_PrimaryIsReplaced(t *testing.T) {
	t.Parallel()
	try := variants(t)
	for _, after := range []time.Duration{10 * time.Millisecond, 500 * time.Millisecond, 990 * time.Millisecond} {
		try(after.String(), func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.lanLinks()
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

// The next leader holds the removal anew, for as long as its own reach checks take.
func TestBlockedPort_FailoverSurvivesLeaderChange(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.lanLinks()
		primary, standby := c.roles()
		leader := c.leader()
		open := c.closePort(primary)
		time.Sleep(2 * time.Second)
		c.crashMonitorOf(leader)
		c.eventually("the standby serves", func() bool { m := c.mapStatus(); return m.Primary == standby && m.Serving })
		c.startMonitorOf(leader)
		open()
		c.verify()
	})
}

// The primary loses a standby that the monitor hears. If it answers the monitor, the removal does not wait for a
// repeated request. If the monitor alone cannot connect, the removal waits for five seconds.
func TestBlockedPort_DefersStandbyRemoval(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.lanLinks()
		primary, standby := c.roles()
		removal := func() time.Duration {
			c.net.CutBoth(primary, standby)
			began := time.Now()
			c.mustPut("key", "v")
			require.Equal(t, []string{primary}, c.mapStatus().InSync)
			return time.Since(began)
		}
		require.Less(t, removal(), 550*time.Millisecond)
		c.net.HealAll()
		c.waitInSync(c.names()...)
		for _, name := range c.names() { // No node does better, so there is no failover.
			c.net.Filter(name, true)
		}
		require.InDelta(t, 5.5, removal().Seconds(), 0.2)
		for _, name := range c.names() {
			c.net.Filter(name, false)
		}
		c.net.HealAll()
		c.verify()
	})
}
