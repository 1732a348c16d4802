package operations

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// A stale registry lists a standby as in sync although it lacks a write. With no node running, the monitors then
// restart more times than the registry retains generations.
func TestStaleRegistry_StaysFlaggedAcrossRestarts(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, monitors := range []int{1, 3} {
		t.Run(fmt.Sprint(monitors, " monitors"), func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: monitors}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				c.Monitors.CopyRegistry()
				primary, standby := c.Roles()
				c.Nodes.Crash(standby)
				c.Clients.MustPut("kept", "1")
				c.Nodes.Crash(primary)
				c.Monitors.RestartAll(c.Monitors.Restore)
				c.Nodes.Start(standby)
				c.Monitors.AwaitStaleRegistry()
				time.Sleep(time.Second)
				c.Nodes.Crash(standby)
				for range registry.MaxGenerations + 2 {
					c.Monitors.RestartAll(nil)
					c.Monitors.AwaitStaleRegistry()
				}
				c.Nodes.Start(standby)
				time.Sleep(3 * time.Second)
				require.EqualValues(t, 1, c.MapStatus().Epoch)
				require.Contains(t, c.MapStatus().Failover.Reason.Error(), "registry is stale")

				c.Nodes.Start(primary)
				time.Sleep(2 * time.Second)
				c.Admin.MustRebuild("", true)
				c.WaitInSync(c.Nodes.Names()...)
				c.Eventually("a failover is possible", func() bool { return c.MapStatus().Failover.Possible })
				c.Verify()
			})
		})
	}
}

// loseSoleReplica makes the primary acknowledge a write alone and then crashes it. The other nodes keep running. It
// returns the primary's name and data directory UUID.
func loseSoleReplica(c *framework.Cluster) (name, uuid string) {
	name = c.MapStatus().Primary
	uuid = string(c.NodeStatus(name).UUID)
	for _, other := range c.Nodes.Names() {
		if other != name {
			c.Net.CutBoth(name, other)
		}
	}
	writeAloneAndCrash(c, name)
	c.Net.HealAll()
	c.Network.SetLANLatency()
	return name, uuid
}

// admitWiped restarts a node with an empty disk, and admits it in place of its old data directory.
func admitWiped(c *framework.Cluster, name string) {
	c.Nodes.Wipe(name)
	c.Nodes.Start(name)
	c.Eventually("the replacement is admitted", func() bool {
		return c.Admin.Send(http.MethodPost, "/v1/nodes/"+name+"/moved?confirm_stopped=true", "").Code() == ""
	})
}

// overtakeLostRegistry adds events to a stale registry until the nodes prefer its assignments to the ones they have.
func overtakeLostRegistry(c *framework.Cluster) {
	for range 20 {
		c.Admin.PauseFailover(true)
		c.Admin.PauseFailover(false)
	}
	time.Sleep(2 * time.Second)
}

// healDiscardingHeldData heals all partitions without delivering what was sent during them.
func healDiscardingHeldData(c *framework.Cluster) {
	hosts := append(c.Nodes.Names(), framework.MonitorName)
	for i, a := range hosts {
		for _, b := range hosts[:i] {
			c.Net.DropConnState(a, b)
		}
	}
	c.Net.HealAll()
	time.Sleep(5 * time.Second)
}

// lateNode joins after the registry was copied.
const lateNode = "late"

// startLateNode starts a third node and makes room for it in every map.
func startLateNode(c *framework.Cluster) {
	c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"replication_factor":3}`)
	c.Nodes.ByName[lateNode] = framework.NewNode(c.Disks.NewDisk())
	c.Nodes.Start(lateNode)
}

// writeAloneAndCrash waits until name is the only in-sync node, writes through it, and crashes it.
func writeAloneAndCrash(c *framework.Cluster, name string) {
	c.WaitInSync(name)
	require.Empty(c.T, c.HTTP.Put(framework.NodeAt(name), "lost", "1").Code())
	c.Nodes.Crash(name)
}

// The only data directory with an acknowledged write is not running, and the registry no longer lists it, or never
// did. Each scenario returns the expected reason for the rejection.
func TestRebuild_RequiresForceIfSoleReplicaIsUnregistered(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, lose := range map[string]func(c *framework.Cluster) (reason string){
		"replaced before the registry is lost": func(c *framework.Cluster) string {
			name, uuid := loseSoleReplica(c)
			admitWiped(c, name)
			time.Sleep(time.Second)
			c.Monitors.LoseRegistry()
			return "data directory " + uuid
		},
		"replaced in a stale registry": func(c *framework.Cluster) string {
			c.Monitors.CopyRegistry()
			c.Admin.Switchover() // The standby's configuration stays newer than the stale registry's.
			c.WaitInSync(c.Nodes.Names()...)
			_, standby := c.Roles()
			name, _ := loseSoleReplica(c)
			c.Net.CutBoth(framework.MonitorName, standby)
			c.Monitors.RestartAll(c.Monitors.Restore)
			admitWiped(c, name)
			c.Net.HealAll()
			overtakeLostRegistry(c)
			return name + " is known to " + standby
		},
		"joined after the copy": func(c *framework.Cluster) string {
			c.Monitors.CopyRegistry()
			startLateNode(c)
			c.WaitInSync(c.Nodes.Names()...)
			c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"to":"late"}`)
			c.WaitInSync(c.Nodes.Names()...)
			loseSoleReplica(c)
			c.Monitors.RestartAll(c.Monitors.Restore)
			overtakeLostRegistry(c)
			return "late is known to"
		},
		"the stale configuration overtakes a deposed primary's": func(c *framework.Cluster) string {
			a, b := c.Roles()
			c.Monitors.CopyRegistry()
			startLateNode(c)
			c.WaitInSync(c.Nodes.Names()...)
			time.Sleep(time.Second)
			for _, name := range []string{a, b} {
				c.Net.CutBoth(name, framework.MonitorName)
				c.Net.CutBoth(name, lateNode)
			}
			writeAloneAndCrash(c, lateNode)
			c.Monitors.RestartAll(c.Monitors.Restore)
			healDiscardingHeldData(c)
			overtakeLostRegistry(c)
			for i := range 6 { // Each request raises the version.
				c.Admin.Send(http.MethodPut, "/v1/nodes/"+b+"/maintenance?force=true", fmt.Sprintf(`{"on":%t}`, i%2 == 0))
			}
			time.Sleep(2 * time.Second)
			return "late is known to"
		},
		"the only node that knew it restarts with another map's configuration": func(c *framework.Cluster) string {
			c.Admin.CreateMap("orders")
			c.WaitMaps("all replicas", framework.FullyReplicated)
			a, b := c.Roles()
			c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"map":"orders"}`)
			require.Equal(c.T, b, c.AllMaps()["orders"].Primary)
			c.Net.CutBoth(a, b)
			c.WaitInSync(a)
			c.Eventually("b serves alone", func() bool { return slices.Equal(c.AllMaps()["orders"].InSync, []string{b}) })
			time.Sleep(time.Second)
			c.Net.CutBoth(b, framework.MonitorName)
			c.Net.CutBoth(b, lateNode)
			startLateNode(c)
			c.WaitInSync(a, lateNode)
			c.Admin.MustSend(http.MethodPost, "/v1/switchover", `{"to":"late"}`)
			c.WaitInSync(a, lateNode)
			c.Nodes.Crash(a)
			writeAloneAndCrash(c, lateNode)
			c.Monitors.LoseRegistry()
			healDiscardingHeldData(c)
			c.Nodes.Start(a)
			time.Sleep(2 * time.Second)
			return a + " has restarted"
		},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				c.WaitInSync(c.Nodes.Names()...)
				requireRebuildRejected(c, "", problem.WouldLoseData, lose(c))
			})
		})
	}
}

// No surviving replica's configuration lists the node that holds the map.
func TestRebuild_RequiresForceIfOnlyLateNodeHoldsMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 1, Replicas: 1}, func(t *testing.T, c *framework.Cluster) {
		c.Monitors.CopyRegistry()
		c.Nodes.ByName[lateNode] = framework.NewNode(c.Disks.NewDisk())
		c.Nodes.Start(lateNode)
		time.Sleep(2 * time.Second)
		c.Admin.CreateMap("orders")
		c.Eventually("the new node serves", func() bool { m := c.AllMaps()["orders"]; return m.Serving && m.Primary == lateNode })
		c.Nodes.Crash(lateNode)
		c.Monitors.RestartAll(c.Monitors.Restore)
		overtakeLostRegistry(c)
		requireRebuildRejected(c, "", problem.WouldLoseData, "late is known to")
	})
}

// The stale registry lists the standby's former data directory, which has no writes that the primary lacks.
func TestRebuild_NeedsNoForceIfStandbyWasReplacedAfterCopy(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Monitors.CopyRegistry()
		_, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.Nodes.Wipe(standby)
		c.Nodes.Start(standby)
		time.Sleep(5 * time.Second)
		c.WaitInSync(c.Nodes.Names()...)
		c.Monitors.RestartAll(c.Monitors.Restore)
		overtakeLostRegistry(c)
		c.Admin.MustRebuild("", false)
		c.WaitInSync(c.Nodes.Names()...)
	})
}

// The standby restarts and hears only from a stale registry, which the operator then discards.
func TestRebuild_RequiresForceAfterStaleRegistryIsDiscarded(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Monitors.CopyRegistry()
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		writeAloneAndCrash(c, primary)
		c.Monitors.RestartAll(c.Monitors.Restore)
		c.Nodes.Start(standby)
		c.Monitors.AwaitStaleRegistry()
		time.Sleep(2 * time.Second)
		c.Monitors.LoseRegistry()
		requireRebuildRejected(c, "", problem.WouldLoseData, primary+" is known to "+standby)
	})
}

// A node joins the stale registry and holds a new map alone. The registry is then discarded.
func TestRebuild_RequiresForceIfNodeJoinedStaleRegistry(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 1, Replicas: 1}, func(t *testing.T, c *framework.Cluster) {
		c.Monitors.CopyRegistry()
		c.Monitors.RestartAll(c.Monitors.Restore)
		time.Sleep(2 * time.Second)
		c.Nodes.ByName[lateNode] = framework.NewNode(c.Disks.NewDisk())
		c.Nodes.Start(lateNode)
		time.Sleep(3 * time.Second)
		c.Admin.CreateMap("orders")
		c.Nodes.Crash(lateNode)
		overtakeLostRegistry(c)
		c.Monitors.LoseRegistry()
		requireRebuildRejected(c, "", problem.WouldLoseData, "late is known to")
	})
}
