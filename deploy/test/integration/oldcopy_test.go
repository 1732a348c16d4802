package integration

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// restartMonitors ends all monitors, calls meanwhile for each unless it is nil, and starts them again.
func (c *cluster) restartMonitors(meanwhile func(name string)) {
	for _, name := range c.monitorNames() {
		c.crashMonitorOf(name)
	}
	for _, name := range c.monitorNames() {
		if meanwhile != nil {
			meanwhile(name)
		}
		c.startMonitorOf(name)
	}
	c.eventually("a leader", func() bool { return c.leader() != "" })
}

// copyRegistry copies the disks of all monitors. Afterwards the nodes get a stamp that the copies lack.
func (c *cluster) copyRegistry() {
	c.restartMonitors(func(name string) {
		require.NoError(c.t, os.RemoveAll(c.monitorDir(name)+".copy"))
		c.copyMonitor(name)
	})
	time.Sleep(2 * time.Second)
}

// awaitStaleRegistry waits until the status says that the registry must be rebuilt.
func (c *cluster) awaitStaleRegistry() {
	c.t.Helper()
	c.eventually("the status names the adoption", func() bool {
		return strings.Contains(c.mapStatus().Failover.Reason, "understudy cluster recover")
	})
}

// returnToOldRegistry has all monitors return with older copies of their disks, and restart once more.
func (c *chaos) returnToOldRegistry() {
	c.copyRegistry()
	c.restartMonitors(c.restoreMonitor)
	c.awaitStaleRegistry()
	c.restartMonitors(nil)
	c.awaitStaleRegistry()
}

// The registry is an old copy, in which a standby that lacks a write is in sync. Its monitors then start more often
// than it remembers stamps, while no node runs.
func TestStaleRegistry_StaysFlaggedAcrossRestarts(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
				c.lanLinks()
				c.copyRegistry()
				primary, standby := c.roles()
				c.crash(standby)
				c.mustPut("kept", "1")
				c.crash(primary)
				c.restartMonitors(c.restoreMonitor)
				c.start(standby)
				c.awaitStaleRegistry()
				time.Sleep(time.Second)
				c.crash(standby)
				for range registry.MaxGenerations + 2 {
					c.restartMonitors(nil)
					c.awaitStaleRegistry()
				}
				c.start(standby)
				time.Sleep(3 * time.Second)
				require.EqualValues(t, 1, c.mapStatus().Epoch)
				require.Contains(t, c.mapStatus().Failover.Reason, "registry is stale")

				c.start(primary)
				time.Sleep(2 * time.Second)
				c.mustRebuild("", true)
				c.waitInSync(c.names()...)
				c.eventually("a failover is possible", func() bool { return c.mapStatus().Failover.Possible })
				c.verify()
			})
		})
	}
}
