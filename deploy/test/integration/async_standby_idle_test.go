package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// gigabytesPerMonth measures a host's traffic for d and extrapolates it to a month. It adds Ethernet, IP and TCP
// headers, one ACK per segment, and connection setup and teardown. The simulated network has no TCP keepalives.
func gigabytesPerMonth(c *cluster, host string, d time.Duration) float64 {
	const header, month = 66, 30 * 24 * time.Hour
	before := c.net.Traffic(host)
	time.Sleep(d)
	after := c.net.Traffic(host)
	packets := 2*(after.Segments-before.Segments) + 7*(after.Connections-before.Connections)
	return float64(after.Bytes-before.Bytes+packets*header) * float64(month/d) / 1e9
}

// countHeartbeats returns the number of heartbeats that the monitor receives from a node during d.
func countHeartbeats(c *cluster, name string, d time.Duration) int {
	before := c.nodeStatus(name).Heartbeats
	time.Sleep(d)
	return int(c.nodeStatus(name).Heartbeats - before)
}

// awaitHeartbeat returns just after a node's heartbeat arrives, which maximizes the time until the next periodic one.
func awaitHeartbeat(c *cluster, name string) {
	c.eventually("a heartbeat", func() bool { return countHeartbeats(c, name, 20*time.Millisecond) > 0 })
}

func peerStatus(c *cluster, observer, peer string) string {
	hb, err := c.http.heartbeat(observer)
	require.NoError(c.t, err)
	return hb.PeerStatus[peer]
}

func TestAsyncStandby_IdleTrafficIsLow(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := withAsyncStandbys(true)
	o.nodes = 4 // Traffic must not grow with the node count.
	follow := o.node
	o.node = func(name string, o *appnode.Options) {
		follow(name, o)
		if o.Async {
			o.Monitors = append(o.Monitors, address("app1")) // Unregistered addresses must not be used.
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.timedPut("/v1/kv/k", "1")
		c.waitAsyncCaughtUp(asyncName)
		time.Sleep(5 * time.Second)
		opened := c.net.Traffic(asyncName).Connections
		cost := gigabytesPerMonth(c, asyncName, time.Minute) // Includes one registry generation increment.
		t.Logf("%.2f GB a month", cost)
		require.Less(t, cost, 2.5)
		require.Equal(t, opened, c.net.Traffic(asyncName).Connections)
	})
}

func TestAsyncStandby_IdleCountsAsUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.waitAsyncCaughtUp(asyncName)
		time.Sleep(2 * time.Second)
		primary, _ := c.roles()
		requireUpFor := func(d time.Duration) {
			for range d / (250 * time.Millisecond) {
				time.Sleep(250 * time.Millisecond)
				require.Equal(t, protocol.StateAsync, c.nodeStatus(asyncName).State)
				require.Empty(t, c.problems())
				require.Equal(t, wire.PeerUp, peerStatus(c, primary, asyncName))
				require.Equal(t, wire.PeerUp, peerStatus(c, asyncName, primary))
			}
		}
		requireUpFor(3 * time.Second)
		require.Contains(t, string(c.http.send(http.MethodGet, address(asyncName)+"/v1/maps/default", "").body), `"serving":true`)
		c.partitionFromCluster(asyncName)
		requireUpFor(protocol.AsyncStandbyTimeout - protocol.AsyncHeartbeatInterval - time.Second)
		time.Sleep(6 * time.Second)
		require.Equal(t, protocol.StateUnreachable, c.nodeStatus(asyncName).State)
		require.Equal(t, wire.PeerDown, peerStatus(c, primary, asyncName))
	})
}

func TestAsyncStandby_IdleReportsChangesImmediately(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const maxDelay = 500 * time.Millisecond
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		c.waitAsyncCaughtUp(asyncName)
		time.Sleep(2 * time.Second)
		awaitHeartbeat(c, asyncName) // Otherwise the window may begin just before one, and contain three.
		require.Equal(t, 2, countHeartbeats(c, asyncName, 2*protocol.AsyncHeartbeatInterval+50*time.Millisecond))

		awaitHeartbeat(c, asyncName)
		before := c.nodeStatus(asyncName).Maps[0].Position
		c.timedPut("/v1/kv/k", "1")
		time.Sleep(2 * wanLink.Delay)
		require.Equal(t, "1", string(c.staleRead(asyncName, "/v1/kv/k").body))
		time.Sleep(maxDelay)
		require.Equal(t, before.Seq+1, c.nodeStatus(asyncName).Maps[0].Position.Seq, "a forced failover must account for this write")

		awaitHeartbeat(c, asyncName)
		c.crashFirstMonitor()
		c.net.Filter(asyncName, true) // Block pushes and probes.
		c.startFirstMonitor()
		time.Sleep(time.Second)
		require.Equal(t, protocol.StateAsync, c.nodeStatus(asyncName).State, "a restarted monitor should receive its heartbeats")
		c.net.Filter(asyncName, false)
	})
}

func TestAsyncStandby_IdleFindsNewPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, pushed := range map[string]bool{"by a push": true, "by a heartbeat": false} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
				c.addAsyncStandby(asyncName, wanLink)
				c.waitAsyncCaughtUp(asyncName)
				primary, standby := c.roles()
				limit := 1500 * time.Millisecond
				if !pushed {
					c.net.ClosePorts(asyncName)
					limit += protocol.AsyncHeartbeatInterval
				}
				time.Sleep(2 * time.Second)
				awaitHeartbeat(c, asyncName)
				c.powerOff(primary)
				time.Sleep(limit)
				require.Equal(t, standby, c.nodeStatus(asyncName).Maps[0].Upstream)
			})
		})
	}
}

func TestAsyncStandby_FullHeartbeatRateUnlessPassive(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	t.Run("in sync", func(t *testing.T) {
		withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
			c.addAsyncStandby(asyncName, memnet.Link{})
			c.waitAsyncCaughtUp(asyncName)
			c.powerOff("app1")
			c.powerOff("app2")
			c.forceFailover(asyncName)
			require.GreaterOrEqual(t, countHeartbeats(c, asyncName, time.Second), 9)
		})
	})
	t.Run("refused", func(t *testing.T) {
		withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
			c.addAsyncStandby(asyncName, memnet.Link{})
			c.waitAsyncCaughtUp(asyncName)
			c.loseRegistry()
			for range 10 {
				time.Sleep(300 * time.Millisecond)
				rejected := c.http.cluster().Rejected
				require.Len(t, rejected, 3)
				require.LessOrEqual(t, rejected[2].AgeMS, int64(100), rejected[2].Name)
			}
		})
	})
}
