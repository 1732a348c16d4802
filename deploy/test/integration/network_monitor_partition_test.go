package integration

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// All monitors are partitioned from the nodes. Clients that can reach the primary are served, and healing the partition
// changes nothing, whichever node's heartbeat arrives first.
func TestPartition_AllMonitorsFromAllNodes(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, first := range []string{"app1", "app2", "app3"} {
		run(first+" reconnects first", func(t *testing.T) {
			withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
				before := c.mapStatus()
				partitionFromNodes(c, c.monitorNames()...)
				for i := range 30 {
					require.Empty(t, c.put(address(before.Primary), fmt.Sprintf("direct-%d", i), "v"))
					time.Sleep(100 * time.Millisecond)
				}
				for _, m := range c.monitorNames() {
					c.net.HealBoth(first, m)
				}
				time.Sleep(60 * time.Millisecond)
				c.net.HealAll()
				time.Sleep(2 * time.Second)
				c.verify()
				require.Equal(t, before, c.mapStatus())
			})
		})
	}
}

// partitionFromNodes partitions the given monitors from every node.
func partitionFromNodes(c *cluster, monitors ...string) {
	for _, m := range monitors {
		for _, n := range c.nodeNames() {
			c.net.CutBoth(m, n)
		}
	}
}

// Only the leader is partitioned from the nodes. Another monitor becomes the leader, and the primary is unchanged.
func TestPartition_LeaderFromAllNodes(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		leader := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		l := c.startLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		partitionFromNodes(c, leader)
		c.eventually("a new leader is elected", func() bool { next := c.leader(); return next != "" && next != leader })
		time.Sleep(3 * time.Second)
		l.stop()
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
		require.EqualValues(t, 1, c.mapStatus().Epoch, "unexpected failover")
		c.net.HealAll()
		c.waitHealthy()
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

// Monitors that restart or resume, together or separately, must not declare a node dead before they have had time to
// receive its heartbeats.
func TestMonitors_RestartOrResumeCausesNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, downtime := range []time.Duration{0, 50 * time.Millisecond, time.Second, 10 * time.Second} {
		for _, fault := range []string{"crash", "freeze"} {
			run(fault+" for "+downtime.String(), func(t *testing.T) {
				withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
					before := c.mapStatus()
					for _, names := range [][]string{c.monitorNames(), c.followers(), {c.leader()}} {
						interruptMonitors(c, fault, downtime, names...)
						c.waitHealthy()
						require.Equal(t, before, c.mapStatus())
					}
					c.mustPut("after", "v")
					c.verify()
				})
			})
		}
	}
}

// interruptMonitors crashes or freezes the named monitors for d.
func interruptMonitors(c *cluster, fault string, d time.Duration, names ...string) {
	for _, name := range names {
		if fault == "crash" {
			c.crashMonitor(name)
		} else {
			c.freeze(name)
		}
	}
	time.Sleep(d)
	for _, name := range names {
		if fault == "crash" {
			c.startMonitor(name)
		} else {
			c.unfreeze(name)
		}
	}
	time.Sleep(2 * time.Second) // longer than a failover decision takes
}
