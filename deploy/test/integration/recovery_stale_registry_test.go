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

// restartMonitors crashes all monitors and restarts them, first calling runOffline for each if it is not nil.
func (c *cluster) restartMonitors(whileStopped func(name string)) {
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
	}
	for _, name := range c.monitorNames() {
		if whileStopped != nil {
			whileStopped(name)
		}
		c.startMonitor(name)
	}
	c.eventually("a leader", func() bool { return c.leader() != "" })
}

// copyRegistry copies every monitor's disk, and then lets the nodes see a newer registry generation.
func (c *cluster) copyRegistry() {
	c.restartMonitors(func(name string) {
		require.NoError(c.t, os.RemoveAll(c.monitorDir(name)+".copy"))
		c.copyMonitor(name)
	})
	time.Sleep(2 * time.Second)
}

// awaitStaleRegistry waits until the status reports that the registry must be rebuilt.
func (c *cluster) awaitStaleRegistry() {
	c.t.Helper()
	c.eventually("the status recommends a rebuild", func() bool {
		return strings.Contains(c.mapStatus().Failover.Reason, "understudy cluster recover")
	})
}

// restoreStaleRegistry restores all monitors from older copies of their disks, and then restarts them again.
func (c *chaos) restoreStaleRegistry() {
	c.copyRegistry()
	c.restartMonitors(c.restoreMonitor)
	c.awaitStaleRegistry()
	c.restartMonitors(nil)
	c.awaitStaleRegistry()
}

// A stale registry lists a standby as in sync although it lacks a write. With no node running, the monitors then
// restart more times than the registry retains generations.
func TestStaleRegistry_StaysFlaggedAcrossRestarts(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: monitors}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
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
				c.waitInSync(c.nodeNames()...)
				c.eventually("a failover is possible", func() bool { return c.mapStatus().Failover.Possible })
				c.verify()
			})
		})
	}
}
