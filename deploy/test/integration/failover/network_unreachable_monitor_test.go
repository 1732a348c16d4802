package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// The web UI and Prometheus reuse existing connections, so the status must be accurate on those too.
func TestMonitor_FailsOverWithoutAcceptingConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		time.Sleep(time.Second)
		c.Net.Filter(framework.MonitorName, true)
		for range 7 { // Idle connections are closed after a minute.
			time.Sleep(10 * time.Second)
			require.True(t, c.MapStatus().Failover.Possible)
		}
		c.Nodes.Crash(primary)
		time.Sleep(time.Second)
		require.True(t, c.IsServingPrimary(standby))
	})
}

// A leader whose port is blocked keeps its outbound connections to the other monitors, and its probes succeed. It
// receives no heartbeats or proposals, however, so another monitor must take over.
func TestLeader_StepsDownIfPortIsBlocked(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		leader, other := c.Monitors.Leader(), framework.MonitorAt(c.Monitors.Followers()[0])
		c.Network.ClosePort(leader)
		time.Sleep(3 * time.Second)
		status := c.HTTP.ClusterAt(other)
		require.NotContains(t, []string{"", leader}, status.Leader)
		require.EqualValues(t, 1, status.Maps[0].Epoch, "unexpected failover")
	})
}
