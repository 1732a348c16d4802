package failover

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// The primary is reachable from its standby but not from the monitor. The standby is promoted and the old primary is
// fenced.
func TestPartition_PrimaryFromMonitor(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		l := c.Clients.StartLoad("load", 2)
		time.Sleep(time.Second)
		c.Net.CutBoth(primary, framework.MonitorName)
		c.Eventually("the standby takes over", func() bool { m := c.MapStatus(); return m.Serving && m.Primary == standby })
		c.WaitInSync(c.Nodes.Names()...) // the old primary rejoins as a standby without reaching the monitor
		require.Empty(t, c.Clients.Put(framework.NodeAt(primary), "by-the-old-primary", "v"), "the old primary should forward requests")
		l.Stop()
		c.Net.HealAll()
		c.Verify()
		require.EqualValues(t, 2, c.MapStatus().Epoch, "healing must not cause another failover")
	})
}

// The primary and standby are partitioned from each other, but both reach the monitor. The standby leaves the in-sync
// set and cannot be promoted.
func TestPartition_PrimaryFromStandby(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		pause := c.Clients.MeasurePause("p", func() {
			c.Net.CutBoth(primary, standby)
			c.WaitInSync(primary)
			time.Sleep(5 * time.Second) // longer than either side's timeouts
		})
		require.Less(t, pause, 700*time.Millisecond)
		m := c.MapStatus()
		require.False(t, m.Failover.Possible)
		require.Equal(t, protocol.ReasonNoStandby, m.Failover.Reason.Code)
		hb, err := c.HTTP.Heartbeat(standby)
		require.NoError(t, err)
		require.Equal(t, protocol.StateCatchingUp, hb.State)
		hb, err = c.HTTP.Heartbeat(primary)
		require.NoError(t, err)
		require.False(t, hb.Maps[0].Peers[0].Connected, "a half-open connection should time out")
		c.Net.HealAll()
		c.Verify()
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

// An isolated primary must not acknowledge any write.
func TestPartition_IsolatedPrimary(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		framework.WithCluster(t, framework.Options{Nodes: nodes}, func(t *testing.T, c *framework.Cluster) {
			primary, _ := c.Roles()
			c.Clients.MustPut("before", "v")
			require.Empty(t, c.Clients.Put(framework.NodeAt(primary), "before-here", "v"))
			for _, host := range append(c.Nodes.Names(), framework.MonitorName) {
				if host != primary {
					c.Net.CutBoth(primary, host)
				}
			}
			code := c.Clients.Put(framework.NodeAt(primary), "into-the-void", "v")
			require.Equal(t, problem.OutcomeUnknown, code, "an isolated primary cannot replicate the write")
			c.Eventually("a new primary", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
			c.Clients.MustPut("after", "v")
			require.Equal(t, problem.NoPrimary, c.HTTP.Get(framework.NodeAt(primary), "after").Code(), "an isolated primary must not serve a stale read")
			stale := c.HTTP.Send(http.MethodGet, framework.NodeAt(primary)+"/v1/kv/before", "", wire.HeaderConsistency, wire.Stale)
			require.Equal(t, "v", string(stale.Body))
			c.Net.HealAll()
			c.Verify()
			require.EqualValues(t, 2, c.MapStatus().Epoch)
		})
	}
}

// In the partition {app1, app2 | app3, monitor}, the side without the monitor never acknowledges a write, however long
// the partition lasts.
func TestPartition_SideWithoutMonitor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		require.Empty(t, c.Clients.Put(framework.NodeAt("app1"), "before", "v"))
		for _, a := range []string{"app1", "app2"} {
			c.Net.CutBoth(a, "app3")
			c.Net.CutBoth(a, framework.MonitorName)
		}
		c.Eventually("app3 takes over", func() bool { m := c.MapStatus(); return m.Serving && m.Primary == "app3" })
		c.Clients.MustPut("majority", "v")
		require.Equal(t, problem.OutcomeUnknown, c.Clients.Put(framework.NodeAt("app1"), "minority", "v"))
		time.Sleep(testsize.Choose(t, time.Minute, 10*time.Minute))
		require.NotEmpty(t, c.Clients.Put(framework.NodeAt("app1"), "minority-later", "v"))
		c.Clients.MustPut("majority-later", "v")
		c.Net.HealAll()
		c.Verify()
		require.Equal(t, http.StatusNotFound, c.HTTP.Get(framework.MonitorAddress, "minority").Status)
	})
}

// The standby is partitioned from the monitor. It stays in sync, but the status reports that failover is not possible.
func TestPartition_StandbyFromMonitor(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Net.CutBoth(standby, framework.MonitorName)
		c.Eventually("the status reports that failover is not possible", func() bool { return !c.MapStatus().Failover.Possible })
		m := c.MapStatus()
		require.Contains(t, m.Failover.Reason.Error(), standby)
		require.Len(t, m.InSync, 2)
		c.Clients.MustPut("k", "v")
		c.Net.HealAll()
		c.Verify()
		require.Equal(t, primary, c.MapStatus().Primary)
		require.EqualValues(t, 1, c.MapStatus().Epoch)
	})
}

// The monitor is partitioned from both nodes. Clients that can reach the primary are served, and healing the partition
// changes nothing.
func TestPartition_MonitorFromAllNodes(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		before := c.MapStatus()
		for _, name := range c.Nodes.Names() {
			c.Net.CutBoth(name, framework.MonitorName)
		}
		for i := range 50 {
			require.Empty(t, c.Clients.Put(framework.NodeAt(before.Primary), fmt.Sprintf("direct-%d", i), "v"))
			time.Sleep(100 * time.Millisecond)
		}
		for _, name := range []string{"app2", "app1"} { // the standby's heartbeat arrives first
			c.Net.HealBoth(name, framework.MonitorName)
			time.Sleep(60 * time.Millisecond)
		}
		time.Sleep(2 * time.Second)
		c.Verify()
		require.Equal(t, before, c.MapStatus())
	})
}

// Each direction of each link is partitioned on its own.
func TestPartition_OneWay(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, cut := range [][2]string{
		{"app1", "app2"},
		{"app2", "app1"},
		{"app1", framework.MonitorName},
		{framework.MonitorName, "app1"},
		{"app2", framework.MonitorName},
		{framework.MonitorName, "app2"},
	} {
		run(cut[0]+" to "+cut[1], func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				pause := c.Clients.MeasurePause("p", func() {
					c.Net.Cut(cut[0], cut[1])
					time.Sleep(2500 * time.Millisecond)
					require.True(t, c.MapStatus().Serving)
				})
				require.Less(t, pause, time.Second)
				c.Net.HealAll()
				c.Verify()
			})
		})
	}
}

// Latency and packet loss may slow requests down, but nothing worse.
func TestNetwork_DelayAndLoss(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	delayed := memnet.Link{Delay: 200 * time.Millisecond}
	lossy := memnet.Link{Delay: time.Millisecond, Loss: 0.3}
	for _, test := range []struct {
		name      string
		a, b      string
		link      memnet.Link
		failovers bool // allowed, because the link to the monitor is bad
	}{
		{"200 ms to the client", framework.ClientHost, framework.MonitorName, delayed, false},
		{"200 ms between the nodes", "app1", "app2", delayed, false},
		{"200 ms from standby to monitor", "app2", framework.MonitorName, delayed, false},
		{"200 ms from primary to monitor", "app1", framework.MonitorName, delayed, true},
		{"loss to the client", framework.ClientHost, framework.MonitorName, lossy, false},
		{"loss between the nodes", "app1", "app2", lossy, false},
		{"loss from standby to monitor", "app2", framework.MonitorName, lossy, false},
		{"loss from primary to monitor", "app1", framework.MonitorName, lossy, true},
	} {
		run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLink(test.a, test.b, test.link)
				l := c.Clients.StartLoad("load", 2)
				time.Sleep(5 * time.Second)
				l.Stop()
				c.Net.HealAll()
				c.Verify()
				require.Greater(t, c.Ledger.Acknowledged(), 5)
				if !test.failovers {
					require.EqualValues(t, 1, c.MapStatus().Epoch, "unnecessary failover")
					require.Equal(t, c.Ledger.Acknowledged(), c.Ledger.Total(), "all requests should succeed")
				}
			})
		})
	}
}
