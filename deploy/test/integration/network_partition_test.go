package integration

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		l := c.startLoad("load", 2)
		time.Sleep(time.Second)
		c.net.CutBoth(primary, monitorName)
		c.eventually("the standby takes over", func() bool { m := c.mapStatus(); return m.Serving && m.Primary == standby })
		c.waitInSync(c.nodeNames()...) // the old primary rejoins as a standby without reaching the monitor
		require.Empty(t, c.put(address(primary), "by-the-old-primary", "v"), "the old primary should forward requests")
		l.stop()
		c.net.HealAll()
		c.verify()
		require.EqualValues(t, 2, c.mapStatus().Epoch, "healing must not cause another failover")
	})
}

// The primary and standby are partitioned from each other, but both reach the monitor. The standby leaves the in-sync
// set and cannot be promoted.
func TestPartition_PrimaryFromStandby(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		pause := c.measurePause("p", func() {
			c.net.CutBoth(primary, standby)
			c.waitInSync(primary)
			time.Sleep(5 * time.Second) // longer than either side's timeouts
		})
		require.Less(t, pause, 700*time.Millisecond)
		m := c.mapStatus()
		require.False(t, m.Failover.Possible)
		require.Equal(t, protocol.ReasonNoStandby, m.Failover.Reason.Code)
		hb, err := c.http.heartbeat(standby)
		require.NoError(t, err)
		require.Equal(t, protocol.StateCatchingUp, hb.State)
		hb, err = c.http.heartbeat(primary)
		require.NoError(t, err)
		require.False(t, hb.Maps[0].Peers[0].Connected, "a half-open connection should time out")
		c.net.HealAll()
		c.verify()
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

// An isolated primary must not acknowledge any write.
func TestPartition_IsolatedPrimary(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{2, 3} {
		withCluster(t, clusterOptions{nodes: nodes}, func(t *testing.T, c *cluster) {
			primary, _ := c.roles()
			c.mustPut("before", "v")
			require.Empty(t, c.put(address(primary), "before-here", "v"))
			for _, host := range append(c.nodeNames(), monitorName) {
				if host != primary {
					c.net.CutBoth(primary, host)
				}
			}
			code := c.put(address(primary), "into-the-void", "v")
			require.Equal(t, problem.OutcomeUnknown, code, "an isolated primary cannot replicate the write")
			c.eventually("a new primary", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
			c.mustPut("after", "v")
			require.Equal(t, problem.NoPrimary, c.http.get(address(primary), "after").code(), "an isolated primary must not serve a stale read")
			stale := c.http.send(http.MethodGet, address(primary)+"/v1/kv/before", "", wire.HeaderConsistency, wire.Stale)
			require.Equal(t, "v", string(stale.body))
			c.net.HealAll()
			c.verify()
			require.EqualValues(t, 2, c.mapStatus().Epoch)
		})
	}
}

// In the partition {app1, app2 | app3, monitor}, the side without the monitor never acknowledges a write, however long
// the partition lasts.
func TestPartition_SideWithoutMonitor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		require.Empty(t, c.put(address("app1"), "before", "v"))
		for _, a := range []string{"app1", "app2"} {
			c.net.CutBoth(a, "app3")
			c.net.CutBoth(a, monitorName)
		}
		c.eventually("app3 takes over", func() bool { m := c.mapStatus(); return m.Serving && m.Primary == "app3" })
		c.mustPut("majority", "v")
		require.Equal(t, problem.OutcomeUnknown, c.put(address("app1"), "minority", "v"))
		time.Sleep(testsize.Choose(time.Minute, 10*time.Minute))
		require.NotEmpty(t, c.put(address("app1"), "minority-later", "v"))
		c.mustPut("majority-later", "v")
		c.net.HealAll()
		c.verify()
		require.Equal(t, http.StatusNotFound, c.http.get(monitorAddress, "minority").status)
	})
}

// The standby is partitioned from the monitor. It stays in sync, but the status reports that failover is not possible.
func TestPartition_StandbyFromMonitor(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		c.net.CutBoth(standby, monitorName)
		c.eventually("the status reports that failover is not possible", func() bool { return !c.mapStatus().Failover.Possible })
		m := c.mapStatus()
		require.Contains(t, m.Failover.Reason.Error(), standby)
		require.Len(t, m.InSync, 2)
		c.mustPut("k", "v")
		c.net.HealAll()
		c.verify()
		require.Equal(t, primary, c.mapStatus().Primary)
		require.EqualValues(t, 1, c.mapStatus().Epoch)
	})
}

// The monitor is partitioned from both nodes. Clients that can reach the primary are served, and healing the partition
// changes nothing.
func TestPartition_MonitorFromAllNodes(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		before := c.mapStatus()
		for _, name := range c.nodeNames() {
			c.net.CutBoth(name, monitorName)
		}
		for i := range 50 {
			require.Empty(t, c.put(address(before.Primary), fmt.Sprintf("direct-%d", i), "v"))
			time.Sleep(100 * time.Millisecond)
		}
		for _, name := range []string{"app2", "app1"} { // the standby's heartbeat arrives first
			c.net.HealBoth(name, monitorName)
			time.Sleep(60 * time.Millisecond)
		}
		time.Sleep(2 * time.Second)
		c.verify()
		require.Equal(t, before, c.mapStatus())
	})
}

// Each direction of each link is partitioned on its own.
func TestPartition_OneWay(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, cut := range [][2]string{
		{"app1", "app2"},
		{"app2", "app1"},
		{"app1", monitorName},
		{monitorName, "app1"},
		{"app2", monitorName},
		{monitorName, "app2"},
	} {
		run(cut[0]+" to "+cut[1], func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				pause := c.measurePause("p", func() {
					c.net.Cut(cut[0], cut[1])
					time.Sleep(2500 * time.Millisecond)
					require.True(t, c.mapStatus().Serving)
				})
				require.Less(t, pause, time.Second)
				c.net.HealAll()
				c.verify()
			})
		})
	}
}

// Latency and packet loss may slow requests down, but nothing worse.
func TestNetwork_DelayAndLoss(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	delayed := memnet.Link{Delay: 200 * time.Millisecond}
	lossy := memnet.Link{Delay: time.Millisecond, Loss: 0.3}
	for _, test := range []struct {
		name      string
		a, b      string
		link      memnet.Link
		failovers bool // allowed, because the link to the monitor is bad
	}{
		{"200 ms to the client", clientHost, monitorName, delayed, false},
		{"200 ms between the nodes", "app1", "app2", delayed, false},
		{"200 ms from standby to monitor", "app2", monitorName, delayed, false},
		{"200 ms from primary to monitor", "app1", monitorName, delayed, true},
		{"loss to the client", clientHost, monitorName, lossy, false},
		{"loss between the nodes", "app1", "app2", lossy, false},
		{"loss from standby to monitor", "app2", monitorName, lossy, false},
		{"loss from primary to monitor", "app1", monitorName, lossy, true},
	} {
		run(test.name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLink(test.a, test.b, test.link)
				l := c.startLoad("load", 2)
				time.Sleep(5 * time.Second)
				l.stop()
				c.net.HealAll()
				c.verify()
				require.Greater(t, c.ledger.acknowledged(), 5)
				if !test.failovers {
					require.EqualValues(t, 1, c.mapStatus().Epoch, "unnecessary failover")
					require.Equal(t, c.ledger.acknowledged(), c.ledger.total(), "all requests should succeed")
				}
			})
		})
	}
}
