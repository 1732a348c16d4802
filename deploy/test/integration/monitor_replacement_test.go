package integration

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// newMonitor is the name of a monitor in addition to the initial three.
const newMonitor = "m4"

// addMonitorWhileVoterDown tries to add a new monitor while a voter is down, which must always fail.
func (c *chaos) addMonitorWhileVoterDown() {
	if len(c.monitors) == 1 || c.removeMonitors {
		return
	}
	down := c.randomMonitor()
	if c.monitors[down].running() {
		c.crashMonitor(down)
	}
	c.startMonitor(newMonitor)
	if resp := c.http.send(http.MethodPost, monitorAt(c.randomMonitor())+wire.PathMonitors, c.addMonitorBody(newMonitor)); resp.code() == "" {
		c.fail("%s was added while %s was down", newMonitor, down)
	}
	c.crashMonitor(newMonitor)
	c.wipeMonitor(newMonitor)
	delete(c.monitors, newMonitor)
}

// An operator tries to replace one monitor while another is down. Later the leader fails and the down monitor returns.
// Had it missed the membership change, it would not vote for the new monitor, and the two could not elect a leader.
func TestMembership_ReplacementWaitsForDownMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		leader, others := c.leader(), c.followers()
		replaced, down := others[0], others[1]
		primary, standby := c.roles()
		add := func() response { return c.admin(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor)) }
		remove := func(name string) response { return c.admin(http.MethodDelete, wire.PathMonitors+"/"+name, "") }
		c.stopMonitor(down)
		c.startMonitor(newMonitor)
		defer c.stopMonitor(newMonitor)
		c.eventually("the new monitor responds", func() bool { return len(c.http.clusterAt(monitorAt(newMonitor)).Monitors) > 0 })
		resp := add()
		require.Equal(t, problem.StaleVersion, resp.code())
		require.Contains(t, string(resp.body), "remove a dead monitor first with understudy monitor remove "+down)
		require.Equal(t, problem.WouldLoseData, remove(replaced).code())
		require.Len(t, c.http.cluster().Monitors, 3)

		c.startMonitor(down)
		c.waitReady(down)
		require.Empty(t, add().code())
		c.waitSettled("all monitors list the new monitor", func() bool { return len(c.http.clusterAt(monitorAt(down)).Monitors) == 4 })
		c.stopMonitor(down)
		require.Empty(t, remove(replaced).code())
		c.stopMonitor(replaced)

		c.crashMonitor(leader)
		c.startMonitor(down)
		c.crash(primary)
		c.eventually("the standby serves", func() bool {
			maps := c.http.clusterAt(monitorAt(down)).Maps
			return len(maps) == 1 && maps[0].Primary == standby && maps[0].Serving
		})
	})
}
