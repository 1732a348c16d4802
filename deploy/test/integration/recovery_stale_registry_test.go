package integration

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// restartMonitors crashes all monitors and restarts them, first calling runOffline for each if it is not nil.
func restartMonitors(c *cluster, whileStopped func(name string)) {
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
func copyRegistry(c *cluster) {
	restartMonitors(c, func(name string) {
		require.NoError(c.t, os.RemoveAll(c.monitorDir(name)+".copy"))
		c.copyMonitor(name)
	})
	time.Sleep(2 * time.Second)
}

// awaitStaleRegistry waits until the status reports that the registry must be rebuilt.
func awaitStaleRegistry(c *cluster) {
	c.t.Helper()
	c.eventually("the status recommends a rebuild", func() bool {
		return strings.Contains(c.mapStatus().Failover.Reason.Error(), "understudy cluster recover")
	})
}

// restoreStaleRegistry restores all monitors from older copies of their disks, and then restarts them again.
func (c *chaos) restoreStaleRegistry() {
	copyRegistry(c.cluster)
	restartMonitors(c.cluster, c.restoreMonitor)
	awaitStaleRegistry(c.cluster)
	restartMonitors(c.cluster, nil)
	awaitStaleRegistry(c.cluster)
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
				copyRegistry(c)
				primary, standby := c.roles()
				c.crash(standby)
				c.mustPut("kept", "1")
				c.crash(primary)
				restartMonitors(c, c.restoreMonitor)
				c.start(standby)
				awaitStaleRegistry(c)
				time.Sleep(time.Second)
				c.crash(standby)
				for range registry.MaxGenerations + 2 {
					restartMonitors(c, nil)
					awaitStaleRegistry(c)
				}
				c.start(standby)
				time.Sleep(3 * time.Second)
				require.EqualValues(t, 1, c.mapStatus().Epoch)
				require.Contains(t, c.mapStatus().Failover.Reason.Error(), "registry is stale")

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
func loseSoleReplica(c *cluster) (name, uuid string) {
	name = c.mapStatus().Primary
	uuid = string(c.nodeStatus(name).UUID)
	for _, other := range c.nodeNames() {
		if other != name {
			c.net.CutBoth(name, other)
		}
	}
	writeAloneAndCrash(c, name)
	c.net.HealAll()
	c.setLANLatency()
	return name, uuid
}

// admitWiped restarts a node with an empty disk, and admits it in place of its old data directory.
func admitWiped(c *cluster, name string) {
	c.wipe(name)
	c.start(name)
	c.eventually("the replacement is admitted", func() bool {
		return c.admin(http.MethodPost, "/v1/nodes/"+name+"/moved?confirm_stopped=true", "").code() == ""
	})
}

// overtakeLostRegistry adds events to a stale registry until the nodes prefer its assignments to the ones they have.
func overtakeLostRegistry(c *cluster) {
	for range 20 {
		c.pauseFailover(true)
		c.pauseFailover(false)
	}
	time.Sleep(2 * time.Second)
}

// healDiscardingHeldData heals all partitions without delivering what was sent during them.
func healDiscardingHeldData(c *cluster) {
	hosts := append(c.nodeNames(), monitorName)
	for i, a := range hosts {
		for _, b := range hosts[:i] {
			c.net.DropConnState(a, b)
		}
	}
	c.net.HealAll()
	time.Sleep(5 * time.Second)
}

// lateNode joins after the registry was copied.
const lateNode = "late"

// startLateNode starts a third node and makes room for it in every map.
func startLateNode(c *cluster) {
	c.mustAdmin(http.MethodPatch, "/v1/config", `{"replication_factor":3}`)
	c.nodes[lateNode] = newNode(c.newDisk())
	c.start(lateNode)
}

// writeAloneAndCrash waits until name is the only in-sync node, writes through it, and crashes it.
func writeAloneAndCrash(c *cluster, name string) {
	c.waitInSync(name)
	require.Empty(c.t, c.http.put(address(name), "lost", "1").code())
	c.crash(name)
}

// The only data directory with an acknowledged write is not running, and the registry no longer lists it, or never
// did. Each scenario returns the expected reason for the rejection.
func TestRebuild_RequiresForceIfSoleReplicaIsUnregistered(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, lose := range map[string]func(c *cluster) (reason string){
		"replaced before the registry is lost": func(c *cluster) string {
			name, uuid := loseSoleReplica(c)
			admitWiped(c, name)
			time.Sleep(time.Second)
			c.loseRegistry()
			return "data directory " + uuid
		},
		"replaced in a stale registry": func(c *cluster) string {
			copyRegistry(c)
			c.switchover() // The standby's configuration stays newer than the stale registry's.
			c.waitInSync(c.nodeNames()...)
			_, standby := c.roles()
			name, _ := loseSoleReplica(c)
			c.net.CutBoth(monitorName, standby)
			restartMonitors(c, c.restoreMonitor)
			admitWiped(c, name)
			c.net.HealAll()
			overtakeLostRegistry(c)
			return name + " is known to " + standby
		},
		"joined after the copy": func(c *cluster) string {
			copyRegistry(c)
			startLateNode(c)
			c.waitInSync(c.nodeNames()...)
			c.mustAdmin(http.MethodPost, "/v1/switchover", `{"to":"late"}`)
			c.waitInSync(c.nodeNames()...)
			loseSoleReplica(c)
			restartMonitors(c, c.restoreMonitor)
			overtakeLostRegistry(c)
			return "late is known to"
		},
		"the stale configuration overtakes a deposed primary's": func(c *cluster) string {
			a, b := c.roles()
			copyRegistry(c)
			startLateNode(c)
			c.waitInSync(c.nodeNames()...)
			time.Sleep(time.Second)
			for _, name := range []string{a, b} {
				c.net.CutBoth(name, monitorName)
				c.net.CutBoth(name, lateNode)
			}
			writeAloneAndCrash(c, lateNode)
			restartMonitors(c, c.restoreMonitor)
			healDiscardingHeldData(c)
			overtakeLostRegistry(c)
			for i := range 6 { // Each request raises the version.
				c.admin(http.MethodPut, "/v1/nodes/"+b+"/maintenance?force=true", fmt.Sprintf(`{"on":%t}`, i%2 == 0))
			}
			time.Sleep(2 * time.Second)
			return "late is known to"
		},
		"the only node that knew it restarts with another map's configuration": func(c *cluster) string {
			c.createMap("orders")
			c.waitMaps("all replicas", fullyReplicated)
			a, b := c.roles()
			c.mustAdmin(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
			require.Equal(c.t, b, c.allMaps()["orders"].Primary)
			c.net.CutBoth(a, b)
			c.waitInSync(a)
			c.eventually("b serves alone", func() bool { return slices.Equal(c.allMaps()["orders"].InSync, []string{b}) })
			time.Sleep(time.Second)
			c.net.CutBoth(b, monitorName)
			c.net.CutBoth(b, lateNode)
			startLateNode(c)
			c.waitInSync(a, lateNode)
			c.mustAdmin(http.MethodPost, "/v1/switchover", `{"to":"late"}`)
			c.waitInSync(a, lateNode)
			c.crash(a)
			writeAloneAndCrash(c, lateNode)
			c.loseRegistry()
			healDiscardingHeldData(c)
			c.start(a)
			time.Sleep(2 * time.Second)
			return a + " has restarted"
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				c.waitInSync(c.nodeNames()...)
				requireRebuildRejected(c, "", problem.WouldLoseData, lose(c))
			})
		})
	}
}

// No surviving replica's configuration lists the node that holds the map.
func TestRebuild_RequiresForceIfOnlyLateNodeHoldsMap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 1, replicas: 1}, func(t *testing.T, c *cluster) {
		copyRegistry(c)
		c.nodes[lateNode] = newNode(c.newDisk())
		c.start(lateNode)
		time.Sleep(2 * time.Second)
		c.createMap("orders")
		c.eventually("the new node serves", func() bool { m := c.allMaps()["orders"]; return m.Serving && m.Primary == lateNode })
		c.crash(lateNode)
		restartMonitors(c, c.restoreMonitor)
		overtakeLostRegistry(c)
		requireRebuildRejected(c, "", problem.WouldLoseData, "late is known to")
	})
}

// The stale registry lists the standby's former data directory, which has no writes that the primary lacks.
func TestRebuild_NeedsNoForceIfStandbyWasReplacedAfterCopy(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		copyRegistry(c)
		_, standby := c.roles()
		c.crash(standby)
		c.wipe(standby)
		c.start(standby)
		time.Sleep(5 * time.Second)
		c.waitInSync(c.nodeNames()...)
		restartMonitors(c, c.restoreMonitor)
		overtakeLostRegistry(c)
		c.mustRebuild("", false)
		c.waitInSync(c.nodeNames()...)
	})
}

// The standby restarts and hears only from a stale registry, which the operator then discards.
func TestRebuild_RequiresForceAfterStaleRegistryIsDiscarded(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		copyRegistry(c)
		primary, standby := c.roles()
		c.crash(standby)
		writeAloneAndCrash(c, primary)
		restartMonitors(c, c.restoreMonitor)
		c.start(standby)
		awaitStaleRegistry(c)
		time.Sleep(2 * time.Second)
		c.loseRegistry()
		requireRebuildRejected(c, "", problem.WouldLoseData, primary+" is known to "+standby)
	})
}

// A node joins the stale registry and holds a new map alone. The registry is then discarded.
func TestRebuild_RequiresForceIfNodeJoinedStaleRegistry(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 1, replicas: 1}, func(t *testing.T, c *cluster) {
		copyRegistry(c)
		restartMonitors(c, c.restoreMonitor)
		time.Sleep(2 * time.Second)
		c.nodes[lateNode] = newNode(c.newDisk())
		c.start(lateNode)
		time.Sleep(3 * time.Second)
		c.createMap("orders")
		c.crash(lateNode)
		overtakeLostRegistry(c)
		c.loseRegistry()
		requireRebuildRejected(c, "", problem.WouldLoseData, "late is known to")
	})
}
