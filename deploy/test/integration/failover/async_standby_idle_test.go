package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// countHeartbeats returns the number of heartbeats that the monitor receives from a node during d.
func countHeartbeats(c *framework.Cluster, name string, d time.Duration) int {
	before := c.NodeStatus(name).Heartbeats
	time.Sleep(d)
	return int(c.NodeStatus(name).Heartbeats - before)
}

// awaitHeartbeat returns just after a node's heartbeat arrives, which maximizes the time until the next periodic one.
func awaitHeartbeat(c *framework.Cluster, name string) {
	c.Eventually("a heartbeat", func() bool { return countHeartbeats(c, name, 20*time.Millisecond) > 0 })
}

func peerStatus(c *framework.Cluster, observer, peer string) string {
	hb, err := c.HTTP.Heartbeat(observer)
	require.NoError(c.T, err)
	return hb.PeerStatus[peer]
}

func TestAsyncStandby_IdleTrafficIsLow(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.WithAsyncStandbys(true)
	o.Nodes = 4 // Traffic must not grow with the node count.
	follow := o.Node
	o.Node = func(name string, o *appnode.Options) {
		follow(name, o)
		if o.Async {
			o.Monitors = append(o.Monitors, framework.NodeAt("app1")) // Unregistered addresses must not be used.
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.Clients.TimedPut("/v1/kv/k", "1")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		time.Sleep(5 * time.Second)
		opened := c.Net.Traffic(framework.AsyncName).Connections
		cost := c.Network.GigabytesPerMonth(framework.AsyncName, time.Minute) // Includes one registry generation increment.
		t.Logf("%.2f GB a month", cost)
		require.Less(t, cost, 2.5)
		require.Equal(t, opened, c.Net.Traffic(framework.AsyncName).Connections)
	})
}

func TestAsyncStandby_IdleCountsAsUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		time.Sleep(2 * time.Second)
		primary, _ := c.Roles()
		requireUpFor := func(d time.Duration) {
			for range d / (250 * time.Millisecond) {
				time.Sleep(250 * time.Millisecond)
				require.Equal(t, protocol.StateAsync, c.NodeStatus(framework.AsyncName).State)
				require.Empty(t, c.Problems())
				require.Equal(t, wire.PeerUp, peerStatus(c, primary, framework.AsyncName))
				require.Equal(t, wire.PeerUp, peerStatus(c, framework.AsyncName, primary))
			}
		}
		requireUpFor(3 * time.Second)
		require.Contains(t, string(c.HTTP.Send(http.MethodGet, framework.NodeAt(framework.AsyncName)+"/v1/maps/default", "").Body), `"serving":true`)
		c.Network.PartitionFromCluster(framework.AsyncName)
		requireUpFor(protocol.AsyncStandbyTimeout - protocol.AsyncHeartbeatInterval - time.Second)
		time.Sleep(6 * time.Second)
		require.Equal(t, protocol.StateUnreachable, c.NodeStatus(framework.AsyncName).State)
		require.Equal(t, wire.PeerDown, peerStatus(c, primary, framework.AsyncName))
	})
}

func TestAsyncStandby_IdleReportsChangesImmediately(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const maxDelay = 500 * time.Millisecond
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		time.Sleep(2 * time.Second)
		awaitHeartbeat(c, framework.AsyncName) // Otherwise the window may begin just before one, and contain three.
		require.Equal(t, 2, countHeartbeats(c, framework.AsyncName, 2*protocol.AsyncHeartbeatInterval+50*time.Millisecond))

		awaitHeartbeat(c, framework.AsyncName)
		before := c.NodeStatus(framework.AsyncName).Maps[0].Position
		c.Clients.TimedPut("/v1/kv/k", "1")
		time.Sleep(2 * framework.WANLink.Delay)
		require.Equal(t, "1", string(c.Clients.StaleRead(framework.AsyncName, "/v1/kv/k").Body))
		time.Sleep(maxDelay)
		require.Equal(t, before.Seq+1, c.NodeStatus(framework.AsyncName).Maps[0].Position.Seq, "a forced failover must account for this write")

		awaitHeartbeat(c, framework.AsyncName)
		c.Monitors.CrashFirst()
		c.Net.Filter(framework.AsyncName, true) // Block pushes and probes.
		c.Monitors.StartFirst()
		time.Sleep(time.Second)
		require.Equal(t, protocol.StateAsync, c.NodeStatus(framework.AsyncName).State, "a restarted monitor should receive its heartbeats")
		c.Net.Filter(framework.AsyncName, false)
	})
}

func TestAsyncStandby_IdleFindsNewPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, pushed := range map[string]bool{"by a push": true, "by a heartbeat": false} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
				c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
				c.WaitAsyncCaughtUp(framework.AsyncName)
				primary, standby := c.Roles()
				limit := 1500 * time.Millisecond
				if !pushed {
					c.Net.ClosePorts(framework.AsyncName)
					limit += protocol.AsyncHeartbeatInterval
				}
				time.Sleep(2 * time.Second)
				awaitHeartbeat(c, framework.AsyncName)
				c.Nodes.PowerOff(primary)
				time.Sleep(limit)
				require.Equal(t, standby, c.NodeStatus(framework.AsyncName).Maps[0].Upstream)
			})
		})
	}
}

func TestAsyncStandby_FullHeartbeatRateUnlessPassive(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	t.Run("in sync", func(t *testing.T) {
		framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
			c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
			c.WaitAsyncCaughtUp(framework.AsyncName)
			c.Nodes.PowerOff("app1")
			c.Nodes.PowerOff("app2")
			c.Admin.ForceFailover(framework.AsyncName)
			require.GreaterOrEqual(t, countHeartbeats(c, framework.AsyncName, time.Second), 9)
		})
	})
	t.Run("refused", func(t *testing.T) {
		framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
			c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
			c.WaitAsyncCaughtUp(framework.AsyncName)
			c.Monitors.LoseRegistry()
			for range 10 {
				time.Sleep(300 * time.Millisecond)
				rejected := c.HTTP.Cluster().Rejected
				require.Len(t, rejected, 3)
				require.LessOrEqual(t, rejected[2].AgeMS, int64(100), rejected[2].Name)
			}
		})
	})
}
