package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// The monitor crashes at various points during a failover and restarts. It must complete the failover with exactly one
// primary.
func TestMonitor_CrashDuringFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range []time.Duration{0, 40, 50, 60, 61, 80} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				l := c.Clients.StartLoad("load", 2)
				time.Sleep(300 * time.Millisecond)
				c.Nodes.Crash(primary)
				time.Sleep(after)
				c.Monitors.CrashFirst()
				c.Monitors.StartFirst()
				c.WaitInSync(standby)
				l.Stop()
				require.EqualValues(t, 2, c.MapStatus().Epoch)
				c.Nodes.Start(primary)
				c.Verify()
				require.EqualValues(t, 2, c.MapStatus().Epoch)
			})
		})
	}
}

// On a fast network, the steps of a failover are less than a millisecond apart. Slow links let the monitor crash
// between any two of them.
func TestMonitor_CrashBetweenFailoverSteps(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range []time.Duration{70, 90, 100, 110, 120, 130, 150, 200} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetHighLatency()
				primary, _ := c.Roles()
				c.Clients.MustPut("before", "v")
				c.Nodes.Crash(primary)
				time.Sleep(after)
				c.Monitors.CrashFirst()
				time.Sleep(50 * time.Millisecond)
				c.Monitors.StartFirst()
				c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
				c.Clients.MustPut("after", "v")
				require.EqualValues(t, 2, c.MapStatus().Epoch)
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}

// A restarted monitor has not yet received any heartbeats, which must not trigger a failover.
func TestMonitor_RestartCausesNoFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		before := c.MapStatus()
		for _, downtime := range []time.Duration{0, 50 * time.Millisecond, time.Second, 10 * time.Second} {
			c.Monitors.CrashFirst()
			time.Sleep(downtime)
			require.Empty(t, c.Clients.Put(framework.NodeAt(before.Primary), "meanwhile-"+downtime.String(), "v"))
			c.Monitors.StartFirst()
			c.WaitInSync(c.Nodes.Names()...)
			time.Sleep(time.Second)
		}
		c.Verify()
		require.Equal(t, before, c.MapStatus())
	})
}

// A frozen monitor receives all pending heartbeats at once when it resumes.
func TestMonitor_FreezeCausesNoFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		before := c.MapStatus()
		for _, frozen := range []time.Duration{200 * time.Millisecond, 700 * time.Millisecond, 5 * time.Second} {
			c.Freeze(framework.MonitorName)
			time.Sleep(frozen)
			c.Unfreeze(framework.MonitorName)
			time.Sleep(2 * time.Second)
			require.Equal(t, before, c.MapStatus(), "frozen for %s", frozen)
		}
		c.Clients.MustPut("k", "v")
		c.Verify()
	})
}

// If a standby is lost while no monitor is running, reads and writes block until either returns.
func TestStandbyLoss_BlocksWritesWithoutMonitor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, firstRestarted := range []string{"standby", "monitor"} {
		t.Run(firstRestarted+" returns", func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				c.Monitors.CrashFirst()
				c.Nodes.Crash(standby)
				written := make(chan problem.Code, 1)
				go func() { written <- c.Clients.Put(framework.NodeAt(primary), "waits", "v") }()
				time.Sleep(2 * time.Second)
				require.Empty(t, written, "only a monitor may remove the standby from the in-sync set")
				if firstRestarted == "monitor" {
					c.Monitors.StartFirst()
				} else {
					c.Nodes.Start(standby) // it learns its upstream from the primary
				}
				require.Empty(t, <-written)
				if firstRestarted == "standby" {
					require.Empty(t, c.Clients.Put(framework.NodeAt(primary), "goes-on", "v"))
					c.Monitors.StartFirst()
				}
				c.Revive(standby)
				c.Verify()
			})
		})
	}
}

// Node clocks are reported but never trusted, so a skew of one hour has no effect.
func TestClockSkew_IsReportedAndHarmless(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, hours := range []int{-1, 1} {
		t.Run(fmt.Sprintf("%+dh", hours), func(t *testing.T) {
			o := framework.TwoNodes()
			o.Node = func(name string, o *appnode.Options) {
				if name == "app2" {
					o.WallClock = func() time.Time { return time.Now().Add(time.Duration(hours) * time.Hour) }
				}
			}
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				time.Sleep(time.Second)
				for _, n := range c.HTTP.Cluster().Nodes {
					want := int64(0)
					if n.Name == "app2" {
						want = time.Duration(hours * int(time.Hour)).Milliseconds()
					}
					require.InDelta(t, want, n.ClockSkewMS, 200, "reported clock skew of %s", n.Name)
				}
				time.Sleep(5 * time.Second)
				require.EqualValues(t, 1, c.MapStatus().Epoch)
				primary, standby := c.Roles()
				c.Nodes.Crash(primary)
				c.WaitInSync(standby)
				c.Nodes.Start(primary)
				c.Verify()
				require.EqualValues(t, 2, c.MapStatus().Epoch)
			})
		})
	}
}

// A node returns with an empty disk while the monitor is starting, and receives the map configurations before it can be
// registered.
func TestMonitor_AdmitsEmptyNodeDuringStartup(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitor: framework.ShortReplaceDelay}, func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		c.Nodes.Wipe(primary)
		c.Monitors.CrashFirst()
		c.Nodes.Start(primary)
		c.Monitors.StartFirst()
		c.Verify()
		m := c.MapStatus()
		require.Equal(t, standby, m.Primary)
		require.Equal(t, protocol.Epoch(2), m.Epoch)
	})
}

func TestMonitor_IdleTrafficIsLow(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Clients.MustPut("k", "v")
		time.Sleep(5 * time.Second)

		traffic := c.Network.GigabytesPerMonth(framework.MonitorName, 20*time.Second)
		// The estimate assumes a separate ACK for every segment. It is 51 where a real interface counts 46.
		require.LessOrEqual(t, traffic*46/51, 50.0)
	})
}

// Each pause starts a grace period of one expiry, so stalls that are harmless at a long expiry must not count as pauses.
func TestMonitor_ShortStallsDoNotBlockFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithExpiry(5*time.Second), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Monitors.Throttle([]string{framework.MonitorName}, 250*time.Millisecond, 3750*time.Millisecond)
		time.Sleep(15 * time.Second)
		require.EqualValues(t, 1, c.MapStatus().Epoch, "false failover")

		t.Cleanup(c.Nodes.ByName[primary].Disk.Stall("journal sync"))
		c.Clients.MustPut("k", "v")
		require.Equal(t, standby, c.MapStatus().Primary)
	})
}

// Nodes poll each other only once a second, so the monitor is the first to know that one is back.
func TestStatus_ReturningNodeIsNoPartition(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		c.Nodes.Crash(standby)
		time.Sleep(3 * time.Second)

		c.Nodes.Start(standby)
		for range 100 {
			require.Empty(t, c.HTTP.Cluster().Disagreements())
			time.Sleep(30 * time.Millisecond)
		}
	})
}
