package integration

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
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

// loseSoleReplica makes the primary acknowledge a write alone and then crashes it. The other nodes keep running. It
// returns the primary's name and data directory UUID.
func (c *cluster) loseSoleReplica() (name, uuid string) {
	name = c.mapStatus().Primary
	uuid = string(c.nodeStatus(name).UUID)
	for _, other := range c.nodeNames() {
		if other != name {
			c.net.Cut(name, other)
			c.net.Cut(other, name)
		}
	}
	c.waitInSync(name)
	require.Empty(c.t, c.http.put(monitorAddress, "lost", "1").code())
	c.crash(name)
	c.net.HealAll()
	c.setLANLatency()
	return name, uuid
}

// admitWiped restarts a node with an empty disk, and admits it in place of its old data directory.
func (c *cluster) admitWiped(name string) {
	c.wipe(name)
	c.start(name)
	c.eventually("the replacement is admitted", func() bool {
		return c.admin(http.MethodPost, "/v1/nodes/"+name+"/moved?primary_is_stopped=true", "").code() == ""
	})
}

// overtakeLostRegistry adds events to a stale registry until the nodes prefer its node list to the one they have.
func (c *cluster) overtakeLostRegistry() {
	for range 20 {
		c.pauseFailover(true)
		c.pauseFailover(false)
	}
	time.Sleep(2 * time.Second)
}

// The only data directory with an acknowledged write disappears from the survivors' node lists. A rebuild must still
// count it as missing.
func TestRebuild_RequiresForceIfSoleReplicaIsUnregistered(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(c *cluster) (uuid string){
		"replaced before the registry is lost": func(c *cluster) string {
			name, uuid := c.loseSoleReplica()
			c.admitWiped(name)
			time.Sleep(time.Second)
			c.loseRegistry()
			return uuid
		},
		"replaced in a stale registry": func(c *cluster) string {
			c.copyRegistry()
			c.switchover() // The standby's configuration stays newer than the stale registry's.
			c.waitInSync(c.nodeNames()...)
			_, standby := c.roles()
			name, uuid := c.loseSoleReplica()
			c.net.Cut(monitorName, standby)
			c.net.Cut(standby, monitorName)
			c.restartMonitors(c.restoreMonitor)
			c.admitWiped(name)
			c.net.HealAll()
			c.overtakeLostRegistry()
			return uuid
		},
		"joined after the stale registry was copied": func(c *cluster) string {
			c.copyRegistry()
			c.mustAdmin(http.MethodPatch, "/v1/config", `{"want_copies":3}`)
			c.nodes["late"] = newNode(c.newDisk())
			c.start("late")
			c.waitInSync(c.nodeNames()...)
			c.mustAdmin(http.MethodPost, "/v1/switchover", `{"to":"late"}`)
			c.waitInSync(c.nodeNames()...)
			_, uuid := c.loseSoleReplica()
			c.restartMonitors(c.restoreMonitor)
			c.overtakeLostRegistry()
			return uuid
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				c.waitInSync(c.nodeNames()...)
				c.requireRebuildRejected("", problem.WouldLoseData, "data directory "+lose(c))
				c.mustRebuild("", true)
			})
		})
	}
}
