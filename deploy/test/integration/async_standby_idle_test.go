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
func (c *cluster) gigabytesPerMonth(host string, d time.Duration) float64 {
	const header, month = 66, 30 * 24 * time.Hour
	before := c.net.Traffic(host)
	time.Sleep(d)
	after := c.net.Traffic(host)
	packets := 2*(after.Segments-before.Segments) + 7*(after.Connections-before.Connections)
	return float64(after.Bytes-before.Bytes+packets*header) * float64(month/d) / 1e9
}

// heartbeatsIn returns the number of heartbeats that the monitor receives from a node during d.
func (c *cluster) heartbeatsIn(name string, d time.Duration) int {
	before := c.nodeStatus(name).Heartbeats
	time.Sleep(d)
	return int(c.nodeStatus(name).Heartbeats - before)
}

// afterHeartbeat returns just after a node's heartbeat arrives, which maximizes the time until the next periodic one.
func (c *cluster) afterHeartbeat(name string) {
	c.eventually("a heartbeat", func() bool { return c.heartbeatsIn(name, 20*time.Millisecond) > 0 })
}

func (c *cluster) sees(by, of string) string {
	hb, err := c.http.heartbeat(by)
	require.NoError(c.t, err)
	return hb.PeerStatus[of]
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
		c.addAsyncStandby(far, farLink)
		c.timedPut("/v1/kv/k", "1")
		c.waitFollowing(far)
		time.Sleep(5 * time.Second)
		opened := c.net.Traffic(far).Connections
		cost := c.gigabytesPerMonth(far, time.Minute) // Includes one registry generation increment.
		t.Logf("%.2f GB a month", cost)
		require.Less(t, cost, 2.5)
		require.Equal(t, opened, c.net.Traffic(far).Connections)
	})
}

func TestAsyncStandby_IdleCountsAsUp(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(far, farLink)
		c.waitFollowing(far)
		time.Sleep(2 * time.Second)
		primary, _ := c.roles()
		staysUp := func(d time.Duration) {
			for range d / (250 * time.Millisecond) {
				time.Sleep(250 * time.Millisecond)
				require.Equal(t, protocol.StateAsync, c.nodeStatus(far).State)
				require.Empty(t, c.problems())
				require.Equal(t, wire.PeerUp, c.sees(primary, far))
				require.Equal(t, wire.PeerUp, c.sees(far, primary))
			}
		}
		staysUp(3 * time.Second)
		require.Contains(t, string(c.http.send(http.MethodGet, address(far)+"/v1/maps/default", "").body), `"serving":true`)
		c.cutFromCluster(far)
		staysUp(protocol.AsyncStandbyTimeout - protocol.AsyncHeartbeatInterval - time.Second)
		time.Sleep(6 * time.Second)
		require.Equal(t, protocol.StateUnreachable, c.nodeStatus(far).State)
		require.Equal(t, wire.PeerDown, c.sees(primary, far))
	})
}

func TestAsyncStandby_IdleReportsChangesImmediately(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const soon = 500 * time.Millisecond
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(far, farLink)
		c.waitFollowing(far)
		time.Sleep(2 * time.Second)
		require.Equal(t, 2, c.heartbeatsIn(far, 2*protocol.AsyncHeartbeatInterval+50*time.Millisecond))

		c.afterHeartbeat(far)
		before := c.nodeStatus(far).Maps[0].Position
		c.timedPut("/v1/kv/k", "1")
		time.Sleep(2 * farLink.Delay)
		require.Equal(t, "1", string(c.staleAt(far, "/v1/kv/k").body))
		time.Sleep(soon)
		require.Equal(t, before.Seq+1, c.nodeStatus(far).Maps[0].Position.Seq, "a forced failover must account for this write")

		c.afterHeartbeat(far)
		c.crashMonitor()
		c.net.Filter(far, true) // Block pushes and probes.
		c.startMonitor()
		time.Sleep(time.Second)
		require.Equal(t, protocol.StateAsync, c.nodeStatus(far).State, "a restarted monitor should receive its heartbeats")
		c.net.Filter(far, false)
	})
}

func TestAsyncStandby_IdleFindsNewPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, pushed := range map[string]bool{"by a push": true, "by a heartbeat": false} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
				c.addAsyncStandby(far, farLink)
				c.waitFollowing(far)
				primary, standby := c.roles()
				limit := 1500 * time.Millisecond
				if !pushed {
					c.net.ClosePorts(far)
					limit += protocol.AsyncHeartbeatInterval
				}
				time.Sleep(2 * time.Second)
				c.afterHeartbeat(far)
				c.powerOff(primary)
				time.Sleep(limit)
				require.Equal(t, standby, c.nodeStatus(far).Maps[0].Upstream)
			})
		})
	}
}

func TestAsyncStandby_FullHeartbeatRateUnlessPassive(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	t.Run("in sync", func(t *testing.T) {
		withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
			c.addAsyncStandby(far, memnet.Link{})
			c.waitFollowing(far)
			c.powerOff("app1")
			c.powerOff("app2")
			c.forceFailover(far)
			require.GreaterOrEqual(t, c.heartbeatsIn(far, time.Second), 9)
		})
	})
	t.Run("refused", func(t *testing.T) {
		withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
			c.addAsyncStandby(far, memnet.Link{})
			c.waitFollowing(far)
			c.loseRegistry()
			for range 10 {
				time.Sleep(300 * time.Millisecond)
				rejected := c.http.cluster().Rejected
				require.Len(t, rejected, 3)
				require.LessOrEqual(t, rejected[2].AgeMS, int64(100), rejected[2].Name)
			}
		})
	})
	t.Run("below level 1", func(t *testing.T) {
		l := levels{"m1": 1, "m2": 1, "m3": 1, "app1": 1, "app2": 0, far: 1}
		o := l.options()
		o.replicas, o.node = 2, func(name string, o *appnode.Options) { o.Program, o.Async = l.program(name), name == far }
		withCluster(t, o, func(t *testing.T, c *cluster) {
			c.addAsyncStandby(far, memnet.Link{})
			time.Sleep(time.Second)
			require.GreaterOrEqual(t, c.heartbeatsIn(far, time.Second), 9)
		})
	})
}
