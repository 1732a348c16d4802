package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// All monitors are partitioned from the nodes. Clients that can reach the primary are served, and healing the partition
// changes nothing, whichever node's heartbeat arrives first.
func TestPartition_AllMonitorsFromAllNodes(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, first := range []string{"app1", "app2", "app3"} {
		run(first+" reconnects first", func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
				before := c.MapStatus()
				c.Network.PartitionFromNodes(c.Monitors.Names()...)
				for i := range 30 {
					require.Empty(t, c.Clients.Put(framework.NodeAt(before.Primary), fmt.Sprintf("direct-%d", i), "v"))
					time.Sleep(100 * time.Millisecond)
				}
				for _, m := range c.Monitors.Names() {
					c.Net.HealBoth(first, m)
				}
				time.Sleep(60 * time.Millisecond)
				c.Net.HealAll()
				time.Sleep(2 * time.Second)
				c.Verify()
				require.Equal(t, before, c.MapStatus())
			})
		})
	}
}

// Only the leader is partitioned from the nodes. Another monitor becomes the leader, and the primary is unchanged.
func TestPartition_LeaderFromAllNodes(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		leader := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		l := c.Clients.StartLoad("load", 2)
		time.Sleep(500 * time.Millisecond)
		c.Network.PartitionFromNodes(leader)
		c.Eventually("a new leader is elected", func() bool { next := c.Monitors.Leader(); return next != "" && next != leader })
		time.Sleep(3 * time.Second)
		l.Stop()
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
		require.EqualValues(t, 1, c.MapStatus().Epoch, "unexpected failover")
		c.Net.HealAll()
		c.WaitHealthy()
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

// Monitors that restart or resume, together or separately, must not declare a node dead before they have had time to
// receive its heartbeats.
func TestMonitors_RestartOrResumeCausesNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, downtime := range []time.Duration{0, 50 * time.Millisecond, time.Second, 10 * time.Second} {
		for _, fault := range []string{"crash", "freeze"} {
			run(fault+" for "+downtime.String(), func(t *testing.T) {
				framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
					before := c.MapStatus()
					for _, names := range [][]string{c.Monitors.Names(), c.Monitors.Followers(), {c.Monitors.Leader()}} {
						interruptMonitors(c, fault, downtime, names...)
						c.WaitHealthy()
						require.Equal(t, before, c.MapStatus())
					}
					c.Clients.MustPut("after", "v")
					c.Verify()
				})
			})
		}
	}
}

// interruptMonitors crashes or freezes the named monitors for d.
func interruptMonitors(c *framework.Cluster, fault string, d time.Duration, names ...string) {
	for _, name := range names {
		if fault == "crash" {
			c.Monitors.Crash(name)
		} else {
			c.Freeze(name)
		}
	}
	time.Sleep(d)
	for _, name := range names {
		if fault == "crash" {
			c.Monitors.Start(name)
		} else {
			c.Unfreeze(name)
		}
	}
	time.Sleep(2 * time.Second) // longer than a failover decision takes
}
