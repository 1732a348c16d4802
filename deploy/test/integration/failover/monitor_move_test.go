package failover

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/testsize"
)

// requireFailover crashes the primary and asserts that the standby takes over within the guaranteed time.
func requireFailover(c *framework.Cluster) {
	c.T.Helper()
	primary, standby := c.Roles()
	pause := c.Clients.MeasurePause("failover", func() {
		time.Sleep(300 * time.Millisecond)
		c.Nodes.Crash(primary)
		time.Sleep(1500 * time.Millisecond)
	})
	require.Less(c.T, pause, 250*time.Millisecond)
	require.Equal(c.T, standby, c.MapStatus().Primary)
	c.Nodes.Start(primary)
	c.Verify()
}

// All monitors move at the same time, and all processes restart with the new addresses. The monitors must find each
// other and fail over as before. m3 takes over m1's old address.
func TestMonitorMove_AllMonitors(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		cluster := c.HTTP.Cluster().Cluster
		for _, name := range c.Nodes.Names() {
			c.Nodes.Stop(name)
		}
		for _, name := range c.Monitors.Names() {
			c.Monitors.Stop(name)
		}
		c.Nodes.MoveTo("m1", "x1")
		c.Nodes.MoveTo("m2", "x2")
		c.Nodes.MoveTo("m3", "m1")
		start := time.Now()
		for _, name := range c.Monitors.Names() {
			c.Monitors.Start(name)
		}
		c.Eventually("a leader", func() bool { return c.Monitors.Leader() != "" })
		t.Logf("a leader after %s", time.Since(start))
		require.Less(t, time.Since(start), 2*time.Second)
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, cluster, c.HTTP.Cluster().Cluster)
		requireFailover(c)

		// The new addresses are persisted, so the next leader uses them too.
		for _, m := range c.HTTP.Cluster().Monitors {
			require.Equal(t, c.HTTP.Resolve(framework.MonitorAt(m.Name)), m.Address)
			require.True(t, m.Reachable)
		}
		c.Monitors.Crash(c.Monitors.Leader())
		c.Eventually("the next leader", func() bool { return c.Monitors.Leader() != "" })
	})
}

// The only monitor moves while the nodes are running. They are configured with only the old address, and one is down
// during the move.
func TestMonitorMove_OnlyMonitor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		c.Monitors.Stop(framework.MonitorName)
		c.Nodes.MoveTo(framework.MonitorName, "x1")
		c.Monitors.Start(framework.MonitorName)
		c.Eventually("the monitor receives the primary's heartbeats", func() bool { return c.Monitors.Ready(framework.MonitorName) })
		c.Opts.Node = func(_ string, o *appnode.Options) { o.Monitors = []string{framework.MonitorAddress} }
		c.Nodes.Start(standby)
		c.WaitInSync(c.Nodes.Names()...)
		requireFailover(c)
	})
}

// The nodes are configured with one of three monitors. They discover the others through it, and remember them across a
// restart while it is down.
func TestNodes_DiscoverAllMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	useNewAddress := func(_ string, o *appnode.Options) { o.Monitors = []string{framework.MonitorAddress} }
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Node: useNewAddress}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Monitors.Crash(framework.MonitorName)
		c.LoadTarget = framework.MonitorAt("m2")
		c.Eventually("another leader", func() bool { return c.Monitors.Leader() != "" })
		time.Sleep(time.Second)
		requireFailover(c)
		for _, name := range c.Nodes.Names() {
			c.Nodes.Stop(name)
		}
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		c.WaitInSync(c.Nodes.Names()...)
		requireFailover(c)
	})
}

// The leader can reach the nodes but they cannot connect to it, so another monitor must take over.
func TestLeader_StepsDownIfNodesCannotConnect(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	var unreachable atomic.Value
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Network: func(name string, n daemon.Network) daemon.Network {
		dial := n.Dial
		n.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if strings.HasPrefix(name, "app") && address == unreachable.Load() {
				return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.EHOSTUNREACH}
			}
			return dial(ctx, network, address)
		}
		return n
	}}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		leader := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		unreachable.Store(framework.MonitorAt(leader))
		for _, name := range c.Nodes.Names() {
			c.Net.Reset(leader, name)
		}
		c.Eventually("a new leader is elected", func() bool { next := c.Monitors.Leader(); return next != "" && next != leader })
		require.EqualValues(t, 1, c.MapStatus().Epoch)
		requireFailover(c)
		require.NotEqual(t, leader, c.Monitors.Leader())
	})
}

// One of three monitors moves while everything else is running. It then becomes the leader, and the primary dies.
func TestMonitorMove_OneOfThree(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		moved := c.Monitors.Followers()[0]
		c.Monitors.Stop(moved)
		c.Nodes.MoveTo(moved, framework.OtherHost)
		c.Network.SetLANLatency()
		c.Monitors.Start(moved)
		c.Monitors.WaitReady(moved)
		c.LoadTarget = framework.MonitorAt(moved)
		c.Eventually("the moved monitor is the leader", func() bool {
			if leader := c.Monitors.Leader(); leader != "" && leader != moved {
				c.Monitors.Stop(leader)
				c.Monitors.Start(leader)
				c.Monitors.WaitReady(leader)
			}
			return c.Monitors.Leader() == moved
		})
		requireFailover(c)
	})
}
