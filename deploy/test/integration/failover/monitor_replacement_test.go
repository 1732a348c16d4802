package failover

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// An operator tries to replace one monitor while another is down. Later the leader fails and the down monitor returns.
// Had it missed the membership change, it would not vote for the new monitor, and the two could not elect a leader.
func TestMembership_ReplacementWaitsForDownMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		leader, others := c.Monitors.Leader(), c.Monitors.Followers()
		replaced, down := others[0], others[1]
		primary, standby := c.Roles()
		add := func() framework.Response {
			return c.Admin.Send(http.MethodPost, wire.PathMonitors, c.Admin.AddMonitorBody(framework.NewMonitor))
		}
		remove := func(name string) framework.Response {
			return c.Admin.Send(http.MethodDelete, wire.PathMonitors+"/"+name, "")
		}
		c.Monitors.Stop(down)
		c.Monitors.Start(framework.NewMonitor)
		defer c.Monitors.Stop(framework.NewMonitor)
		c.Eventually("the new monitor responds", func() bool { return len(c.HTTP.ClusterAt(framework.MonitorAt(framework.NewMonitor)).Monitors) > 0 })
		resp := add()
		require.Equal(t, problem.StaleVersion, resp.Code())
		require.Contains(t, string(resp.Body), "remove a dead monitor first with understudy monitor remove "+down)
		require.Equal(t, problem.WouldLoseData, remove(replaced).Code())
		require.Len(t, c.HTTP.Cluster().Monitors, 3)

		c.Monitors.Start(down)
		c.Monitors.WaitReady(down)
		require.Empty(t, add().Code())
		c.WaitSettled("all monitors list the new monitor", func() bool { return len(c.HTTP.ClusterAt(framework.MonitorAt(down)).Monitors) == 4 })
		c.Monitors.Stop(down)
		require.Empty(t, remove(replaced).Code())
		c.Monitors.Stop(replaced)

		c.Monitors.Crash(leader)
		c.Monitors.Start(down)
		c.Nodes.Crash(primary)
		c.Eventually("the standby serves", func() bool {
			maps := c.HTTP.ClusterAt(framework.MonitorAt(down)).Maps
			return len(maps) == 1 && maps[0].Primary == standby && maps[0].Serving
		})
	})
}
