package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// A page or Prometheus asks on a connection that is open. The status must be true there, too.
func TestMonitor_FailsOverWithoutAcceptingConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(time.Second)
		c.net.Filter(monitorName, true)
		for range 7 { // An idle connection is closed after a minute.
			time.Sleep(10 * time.Second)
			require.True(t, c.mapStatus().Failover.Possible)
		}
		c.crash(primary)
		time.Sleep(time.Second)
		require.True(t, c.isServingPrimary(standby))
	})
}

// A leader behind a closed port keeps its own connections to the other monitors, and its probes are answered. But it
// gets no heartbeat and no proposal, so another monitor must lead.
func TestLeader_StepsDownIfPortIsBlocked(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.lanLinks()
		leader, other := c.leader(), monitorAt(c.followers()[0])
		c.closePort(leader)
		time.Sleep(3 * time.Second)
		status := c.http.clusterAt(other)
		require.NotContains(t, []string{"", leader}, status.Leader)
		require.EqualValues(t, 1, status.Maps[0].Epoch, "nothing failed over")
	})
}
