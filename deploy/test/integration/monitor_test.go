package integration

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// The monitor crashes at various points during a failover and restarts. It must complete the failover with exactly one
// primary.
func TestMonitor_CrashDuringFailover(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range []time.Duration{0, 40, 50, 60, 61, 80} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				l := c.startLoad("load", 2)
				time.Sleep(300 * time.Millisecond)
				c.crash(primary)
				time.Sleep(after)
				c.crashFirstMonitor()
				c.startFirstMonitor()
				c.waitInSync(standby)
				l.stop()
				require.EqualValues(t, 2, c.mapStatus().Epoch)
				c.start(primary)
				c.verify()
				require.EqualValues(t, 2, c.mapStatus().Epoch)
			})
		})
	}
}

// On a fast network, the steps of a failover are less than a millisecond apart. Slow links let the monitor crash
// between any two of them.
func TestMonitor_CrashBetweenFailoverSteps(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range []time.Duration{70, 90, 100, 110, 120, 130, 150, 200} {
		after *= time.Millisecond
		run(after.String(), func(t *testing.T) {
			withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
				c.setHighLatency()
				primary, _ := c.roles()
				c.mustPut("before", "v")
				c.crash(primary)
				time.Sleep(after)
				c.crashFirstMonitor()
				time.Sleep(50 * time.Millisecond)
				c.startFirstMonitor()
				c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
				c.mustPut("after", "v")
				require.EqualValues(t, 2, c.mapStatus().Epoch)
				c.start(primary)
				c.verify()
			})
		})
	}
}

// A restarted monitor has not yet received any heartbeats, which must not trigger a failover.
func TestMonitor_RestartCausesNoFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		before := c.mapStatus()
		for _, downtime := range []time.Duration{0, 50 * time.Millisecond, time.Second, 10 * time.Second} {
			c.crashFirstMonitor()
			time.Sleep(downtime)
			require.Empty(t, c.put(address(before.Primary), "meanwhile-"+downtime.String(), "v"))
			c.startFirstMonitor()
			c.waitInSync(c.nodeNames()...)
			time.Sleep(time.Second)
		}
		c.verify()
		require.Equal(t, before, c.mapStatus())
	})
}

// A frozen monitor receives all pending heartbeats at once when it resumes.
func TestMonitor_FreezeCausesNoFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		before := c.mapStatus()
		for _, frozen := range []time.Duration{200 * time.Millisecond, 700 * time.Millisecond, 5 * time.Second} {
			c.freeze(monitorName)
			time.Sleep(frozen)
			c.unfreeze(monitorName)
			time.Sleep(2 * time.Second)
			require.Equal(t, before, c.mapStatus(), "frozen for %s", frozen)
		}
		c.mustPut("k", "v")
		c.verify()
	})
}

// If a standby is lost while no monitor is running, reads and writes block until either returns.
func TestStandbyLoss_BlocksWritesWithoutMonitor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, firstRestarted := range []string{"standby", "monitor"} {
		t.Run(firstRestarted+" returns", func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				c.crashFirstMonitor()
				c.crash(standby)
				written := make(chan problem.Code, 1)
				go func() { written <- c.put(address(primary), "waits", "v") }()
				time.Sleep(2 * time.Second)
				require.Empty(t, written, "only a monitor may remove the standby from the in-sync set")
				if firstRestarted == "monitor" {
					c.startFirstMonitor()
				} else {
					c.start(standby) // it learns its upstream from the primary
				}
				require.Empty(t, <-written)
				if firstRestarted == "standby" {
					require.Empty(t, c.put(address(primary), "goes-on", "v"))
					c.startFirstMonitor()
				}
				c.revive(standby)
				c.verify()
			})
		})
	}
}

// Node clocks are reported but never trusted, so a skew of one hour has no effect.
func TestClockSkew_IsReportedAndHarmless(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, hours := range []int{-1, 1} {
		t.Run(fmt.Sprintf("%+dh", hours), func(t *testing.T) {
			o := twoNodes()
			o.node = func(name string, o *appnode.Options) {
				if name == "app2" {
					o.WallClock = func() time.Time { return time.Now().Add(time.Duration(hours) * time.Hour) }
				}
			}
			withCluster(t, o, func(t *testing.T, c *cluster) {
				time.Sleep(time.Second)
				for _, n := range c.http.cluster().Nodes {
					want := int64(0)
					if n.Name == "app2" {
						want = time.Duration(hours * int(time.Hour)).Milliseconds()
					}
					require.InDelta(t, want, n.ClockSkewMS, 200, "reported clock skew of %s", n.Name)
				}
				time.Sleep(5 * time.Second)
				require.EqualValues(t, 1, c.mapStatus().Epoch)
				primary, standby := c.roles()
				c.crash(primary)
				c.waitInSync(standby)
				c.start(primary)
				c.verify()
				require.EqualValues(t, 2, c.mapStatus().Epoch)
			})
		})
	}
}

// A node returns with an empty disk while the monitor is starting, and receives the map configurations before it can be
// registered.
func TestMonitor_AdmitsEmptyNodeDuringStartup(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitor: shortReplaceDelay}, func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.crash(primary)
		c.waitInSync(standby)
		c.wipe(primary)
		c.crashFirstMonitor()
		c.start(primary)
		c.startFirstMonitor()
		c.verify()
		m := c.mapStatus()
		require.Equal(t, standby, m.Primary)
		require.Equal(t, protocol.Epoch(2), m.Epoch)
	})
}

func TestMonitor_IdleTrafficIsLow(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.mustPut("k", "v")
		time.Sleep(5 * time.Second)

		traffic := gigabytesPerMonth(c, monitorName, 20*time.Second)
		// The estimate assumes a separate ACK for every segment. It is 51 where a real interface counts 46.
		require.LessOrEqual(t, traffic*46/51, 50.0)
	})
}

// Each pause starts a grace period of one expiry, so stalls that are harmless at a long expiry must not count as pauses.
func TestMonitor_ShortStallsDoNotBlockFailover(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withExpiry(5*time.Second), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		throttleMonitors(c, []string{monitorName}, 250*time.Millisecond, 3750*time.Millisecond)
		time.Sleep(15 * time.Second)
		require.EqualValues(t, 1, c.mapStatus().Epoch, "false failover")

		t.Cleanup(c.nodes[primary].disk.Stall("journal sync"))
		c.mustPut("k", "v")
		require.Equal(t, standby, c.mapStatus().Primary)
	})
}

// Nodes poll each other only once a second, so the monitor is the first to know that one is back.
func TestStatus_ReturningNodeIsNoPartition(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		c.crash(standby)
		time.Sleep(3 * time.Second)

		c.start(standby)
		for range 100 {
			require.Empty(t, c.http.cluster().Disagreements())
			time.Sleep(30 * time.Millisecond)
		}
	})
}
