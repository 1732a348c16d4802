package integration

import (
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// There are no client writes, so only the disk probe can detect the fault.
func TestReadOnlyDisk_StandbyIsNotCandidate(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		c.makeReadOnly(standby)
		c.awaitProblem(standby + " has a failed disk (")
		require.Contains(t, c.mapStatus().Failover.Reason.Error(), syscall.EROFS.Error())
		require.Equal(t, http.StatusServiceUnavailable, c.http.send(http.MethodGet, address(standby)+"/readyz", "").status)
		c.repairDisks()
		c.awaitNoProblem()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

func TestReadOnlyDisk_PrimaryIsReplaced(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.mustPut("before", "v")
		c.makeReadOnly(primary)
		c.waitInSync(standby)
		c.mustPut("after", "v")
		c.awaitProblem(primary + " is down") // It cannot persist the new epoch.
		c.awaitProblem(primary + " has a failed disk")
		c.repairDisks()
		c.restartExited()
		c.verify()
		c.awaitNoProblem()
	})
}

func TestReadOnlyDisk_StatusListsMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.waitReady(c.monitorNames()...)
		first := c.leader()
		c.makeReadOnly(first)
		c.eventually("a new leader is elected", func() bool { return c.leader() != first && c.leader() != "" })
		require.False(t, c.ready(first))
		c.crashMonitor(first)
		c.awaitProblem(first + " is down")
		c.awaitProblem("monitor " + first + " has a failed disk")
		require.True(t, c.mapStatus().Failover.Possible)

		c.startMonitor(first)
		for _, name := range c.followers() {
			if name != first {
				c.makeReadOnly(name)
			}
		}
		c.eventually("the quorum is lost", func() bool {
			return strings.Contains(c.mapStatus().Failover.Reason.Summary, "only 1 of 3 monitors can persist changes")
		})
		require.False(t, c.mapStatus().Failover.Possible)
		c.repairDisks()
		c.waitReady(c.monitorNames()...)
		c.awaitNoProblem()
	})
}

// The leader's disk becomes read-only just before the primary dies, so the other monitors elect a leader in a term that
// the old leader cannot persist. It keeps running and rejoins after the disk is repaired, with or without a restart.
func TestReadOnlyDisk_MonitorRunsWithoutVoting(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for name, restart := range map[string]bool{"repaired": false, "restarted": true} {
		run(name, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
				c.waitReady(c.monitorNames()...)
				first := c.leader()
				primary, standby := c.roles()
				c.makeReadOnly(first)
				c.crash(primary)
				c.waitInSync(standby)
				require.Empty(t, c.put(monitorAt(first), "through-the-first", "v"))
				require.Empty(t, c.http.clusterAt(monitorAt(first)).Leader, "its status should be stale")
				time.Sleep(3 * time.Second) // Let the others persist its log position.

				c.crashMonitor(c.leader())
				time.Sleep(2 * time.Second)
				require.Empty(t, c.leader(), "a monitor with a read-only disk must not vote")
				if restart {
					c.crashMonitor(first)
					c.startMonitor(first)
				}
				c.repairDisks()
				c.start(primary)
				c.waitInSync(c.nodeNames()...)
				require.Zero(t, c.logs.count("restarting as a new monitor"))
			})
		})
	}
}
