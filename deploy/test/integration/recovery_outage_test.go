package integration

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// With the monitors stopped first, nothing can shrink the in-sync set, so either node can later serve alone.
func TestPlannedShutdown_EitherNodeServesAlone(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for layout, o := range map[string]clusterOptions{"one monitor": twoNodes(), "three monitors": {nodes: 2, monitors: 3}} {
		for _, survivor := range []string{"app1", "app2"} {
			t.Run(layout+"/"+survivor, func(t *testing.T) {
				withCluster(t, o, func(t *testing.T, c *cluster) {
					c.mustPut("k", "v")
					shutDownInOrder(c)

					for _, name := range c.monitorNames() {
						c.startMonitor(name)
					}
					c.start(survivor)

					c.waitInSync(survivor)
					c.mustPut("after", "v")
					c.checkServed()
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
			withCluster(t, twoMachines(), func(t *testing.T, c *cluster) {
				c.mustPut("k", "v")
				shutDownInOrder(c)

				c.startMachine(machineHosting(node))
				time.Sleep(70 * time.Second)
				require.Equal(t, servesAlone, c.put(address(node), "after", "v") == "")

				if !servesAlone {
					c.startMachine(machineHosting("app2"))
				}
				c.loadTarget = address(node)
				c.checkServed()
			})
		})
	}
}

// shutDownInOrder stops the monitors and then the nodes, at the pace of an operator.
func shutDownInOrder(c *cluster) {
	for _, name := range c.monitorNames() {
		c.stopMonitor(name)
		time.Sleep(5 * time.Second)
	}
	for _, name := range c.nodeNames() {
		c.terminate(name)
		time.Sleep(5 * time.Second)
	}
	c.http.close()
}

// After a total outage, a rolled-back standby is promoted because the intact primary returns too late. The status must
// point to the writes that only the former primary has, and the documented procedure must retrieve them.
func TestDivergedReplica_IsReportedAndReadable(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitor: shortReplaceDelay}, func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		old := c.nodes[standby].mem.Copy()
		c.freeze(monitorName) // It must not learn of these writes.
		for _, key := range []string{"first", "second", "last"} {
			require.Empty(t, c.http.put(address(primary), key, "v").code())
		}
		c.crashFirstMonitor()
		c.powerOff(primary)
		c.powerOff(standby)

		c.restore(standby, old)
		c.startFirstMonitor()
		c.start(standby)
		c.waitInSync(standby)
		c.start(primary)
		time.Sleep(3 * time.Second)

		require.Contains(t, c.finding(diagnose.ReplicaDiverged).Impact, "may hold the only copy of acknowledged writes")
		require.Zero(t, c.finding(diagnose.NodeNotReady), "it is not catching up")
		saved := c.http.send(http.MethodGet, monitorAddress+"/v1/state?from="+primary, "", wire.HeaderConsistency, wire.Stale)
		require.Contains(t, string(saved.body), "second")

		c.crash(primary)
		c.wipe(primary)
		c.start(primary)
		c.waitReplicas()
		require.Zero(t, c.finding(diagnose.ReplicaDiverged))
	})
}
