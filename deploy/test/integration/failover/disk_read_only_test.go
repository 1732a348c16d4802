package failover

import (
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// There are no client writes, so only the disk probe can detect the fault.
func TestReadOnlyDisk_StandbyIsNotCandidate(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		c.Disks.MakeReadOnly(standby)
		c.AwaitProblem(standby + " has a failed disk (")
		require.Contains(t, c.MapStatus().Failover.Reason.Error(), syscall.EROFS.Error())
		require.Equal(t, http.StatusServiceUnavailable, c.HTTP.Send(http.MethodGet, framework.NodeAt(standby)+"/readyz", "").Status)
		c.Disks.RepairAll()
		c.AwaitNoProblem()
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

func TestReadOnlyDisk_PrimaryIsReplaced(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Clients.MustPut("before", "v")
		c.Disks.MakeReadOnly(primary)
		c.WaitInSync(standby)
		c.Clients.MustPut("after", "v")
		c.AwaitProblem(primary + " is down") // It cannot persist the new epoch.
		c.AwaitProblem(primary + " has a failed disk")
		c.Disks.RepairAll()
		c.Nodes.RestartExited()
		c.Verify()
		c.AwaitNoProblem()
	})
}

func TestReadOnlyDisk_StatusListsMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Monitors.WaitReady(c.Monitors.Names()...)
		first := c.Monitors.Leader()
		c.Disks.MakeReadOnly(first)
		c.Eventually("a new leader is elected", func() bool { return c.Monitors.Leader() != first && c.Monitors.Leader() != "" })
		require.False(t, c.Monitors.Ready(first))
		c.Monitors.Crash(first)
		c.AwaitProblem(first + " is down")
		c.AwaitProblem("monitor " + first + " has a failed disk")
		require.True(t, c.MapStatus().Failover.Possible)

		c.Monitors.Start(first)
		for _, name := range c.Monitors.Followers() {
			if name != first {
				c.Disks.MakeReadOnly(name)
			}
		}
		c.Eventually("the quorum is lost", func() bool {
			return strings.Contains(c.MapStatus().Failover.Reason.Summary, "only 1 of 3 monitors can persist changes")
		})
		require.False(t, c.MapStatus().Failover.Possible)
		c.Disks.RepairAll()
		c.Monitors.WaitReady(c.Monitors.Names()...)
		c.AwaitNoProblem()
	})
}

// The leader's disk becomes read-only just before the primary dies, so the other monitors elect a leader in a term that
// the old leader cannot persist. It keeps running and rejoins after the disk is repaired, with or without a restart.
func TestReadOnlyDisk_MonitorRunsWithoutVoting(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for name, restart := range map[string]bool{"repaired": false, "restarted": true} {
		run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
				c.Monitors.WaitReady(c.Monitors.Names()...)
				first := c.Monitors.Leader()
				primary, standby := c.Roles()
				c.Disks.MakeReadOnly(first)
				c.Nodes.Crash(primary)
				c.WaitInSync(standby)
				require.Empty(t, c.Clients.Put(framework.MonitorAt(first), "through-the-first", "v"))
				require.Empty(t, c.HTTP.ClusterAt(framework.MonitorAt(first)).Leader, "its status should be stale")
				time.Sleep(3 * time.Second) // Let the others persist its log position.

				c.Monitors.Crash(c.Monitors.Leader())
				time.Sleep(2 * time.Second)
				require.Empty(t, c.Monitors.Leader(), "a monitor with a read-only disk must not vote")
				if restart {
					c.Monitors.Crash(first)
					c.Monitors.Start(first)
				}
				c.Disks.RepairAll()
				c.Nodes.Start(primary)
				c.WaitInSync(c.Nodes.Names()...)
				require.Zero(t, c.Logs.Count("restarting as a new monitor"))
			})
		})
	}
}
