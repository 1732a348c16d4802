package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// The web UI and Prometheus reuse existing connections, so the status must be accurate on those too.
func TestMonitor_FailsOverWithoutAcceptingConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(time.Second)
		c.net.Filter(monitorName, true)
		for range 7 { // Idle connections are closed after a minute.
			time.Sleep(10 * time.Second)
			require.True(t, c.mapStatus().Failover.Possible)
		}
		c.crash(primary)
		time.Sleep(time.Second)
		require.True(t, isServingPrimary(c, standby))
	})
}

// A leader whose port is blocked keeps its outbound connections to the other monitors, and its probes succeed. It
// receives no heartbeats or proposals, however, so another monitor must take over.
func TestLeader_StepsDownIfPortIsBlocked(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		leader, other := c.leader(), monitorAt(c.followers()[0])
		c.closePort(leader)
		time.Sleep(3 * time.Second)
		status := c.http.clusterAt(other)
		require.NotContains(t, []string{"", leader}, status.Leader)
		require.EqualValues(t, 1, status.Maps[0].Epoch, "unexpected failover")
	})
}
