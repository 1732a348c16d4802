package operations

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// With the monitors stopped first, nothing can shrink the in-sync set, so either node can later serve alone.
func TestPlannedShutdown_EitherNodeServesAlone(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for layout, o := range map[string]framework.Options{"one monitor": framework.TwoNodes(), "three monitors": {Nodes: 2, Monitors: 3}} {
		for _, survivor := range []string{"app1", "app2"} {
			t.Run(layout+"/"+survivor, func(t *testing.T) {
				framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
					c.Clients.MustPut("k", "v")
					shutDownInOrder(c)

					for _, name := range c.Monitors.Names() {
						c.Monitors.Start(name)
					}
					c.Nodes.Start(survivor)

					c.WaitInSync(survivor)
					c.Clients.MustPut("after", "v")
					c.CheckServed()
				})
			})
		}
	}
}

// The monitor that stops last acquires the witness, so only its machine can return alone.
func TestPlannedShutdown_WitnessFavorsLastMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for node, servesAlone := range map[string]bool{"app1": false, "app2": true} {
		t.Run(fmt.Sprint(node, " returns"), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				c.Clients.MustPut("k", "v")
				shutDownInOrder(c)

				c.Machines.Start(framework.MachineHosting(node))
				time.Sleep(70 * time.Second)
				require.Equal(t, servesAlone, c.Clients.Put(framework.NodeAt(node), "after", "v") == "")

				if !servesAlone {
					c.Machines.Start(framework.MachineHosting("app2"))
				}
				c.LoadTarget = framework.NodeAt(node)
				c.CheckServed()
			})
		})
	}
}

// shutDownInOrder stops the monitors and then the nodes, at the pace of an operator.
func shutDownInOrder(c *framework.Cluster) {
	for _, name := range c.Monitors.Names() {
		c.Monitors.Stop(name)
		time.Sleep(5 * time.Second)
	}
	for _, name := range c.Nodes.Names() {
		c.Terminate(name)
		time.Sleep(5 * time.Second)
	}
	c.HTTP.Close()
}

// After a total outage, a rolled-back standby is promoted because the intact primary returns too late. The status must
// point to the writes that only the former primary has, and the documented procedure must retrieve them.
func TestDivergedReplica_IsReportedAndReadable(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitor: framework.ShortReplaceDelay}, func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		old := c.Nodes.ByName[standby].Mem.Copy()
		c.Freeze(framework.MonitorName) // It must not learn of these writes.
		for _, key := range []string{"first", "second", "last"} {
			require.Empty(t, c.HTTP.Put(framework.NodeAt(primary), key, "v").Code())
		}
		c.Monitors.CrashFirst()
		c.Nodes.PowerOff(primary)
		c.Nodes.PowerOff(standby)

		c.Nodes.Restore(standby, old)
		c.Monitors.StartFirst()
		c.Nodes.Start(standby)
		c.WaitInSync(standby)
		c.Nodes.Start(primary)
		time.Sleep(3 * time.Second)

		require.Contains(t, c.Finding(diagnose.ReplicaDiverged).Impact, "may hold the only copy of acknowledged writes")
		require.Zero(t, c.Finding(diagnose.NodeNotReady), "it is not catching up")
		saved := c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/state?from="+primary, "", wire.HeaderConsistency, wire.Stale)
		require.Contains(t, string(saved.Body), "second")

		c.Nodes.Crash(primary)
		c.Nodes.Wipe(primary)
		c.Nodes.Start(primary)
		c.WaitReplicas()
		require.Zero(t, c.Finding(diagnose.ReplicaDiverged))
	})
}
