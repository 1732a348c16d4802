package integration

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
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/testsize"
)

// requireFailover crashes the primary and asserts that the standby takes over within the guaranteed time.
func requireFailover(c *cluster) {
	c.t.Helper()
	primary, standby := c.roles()
	pause := c.measurePause("failover", func() {
		time.Sleep(300 * time.Millisecond)
		c.crash(primary)
		time.Sleep(1500 * time.Millisecond)
	})
	require.Less(c.t, pause, 250*time.Millisecond)
	require.Equal(c.t, standby, c.mapStatus().Primary)
	c.start(primary)
	c.verify()
}

// All monitors move at the same time, and all processes restart with the new addresses. The monitors must find each
// other and fail over as before. m3 takes over m1's old address.
func TestMonitorMove_AllMonitors(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		cluster := c.http.cluster().Cluster
		for _, name := range c.nodeNames() {
			c.stopNode(name)
		}
		for _, name := range c.monitorNames() {
			c.stopMonitor(name)
		}
		c.moveTo("m1", "x1")
		c.moveTo("m2", "x2")
		c.moveTo("m3", "m1")
		start := time.Now()
		for _, name := range c.monitorNames() {
			c.startMonitor(name)
		}
		c.eventually("a leader", func() bool { return c.leader() != "" })
		t.Logf("a leader after %s", time.Since(start))
		require.Less(t, time.Since(start), 2*time.Second)
		for _, name := range c.nodeNames() {
			c.start(name)
		}
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, cluster, c.http.cluster().Cluster)
		requireFailover(c)

		// The new addresses are persisted, so the next leader uses them too.
		for _, m := range c.http.cluster().Monitors {
			require.Equal(t, c.http.resolve(monitorAt(m.Name)), m.Address)
			require.True(t, m.Reachable)
		}
		c.crashMonitor(c.leader())
		c.eventually("the next leader", func() bool { return c.leader() != "" })
	})
}

// The only monitor moves while the nodes are running. They are configured with only the old address, and one is down
// during the move.
func TestMonitorMove_OnlyMonitor(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		c.crash(standby)
		c.waitInSync(primary)
		c.stopMonitor(monitorName)
		c.moveTo(monitorName, "x1")
		c.startMonitor(monitorName)
		c.eventually("the monitor receives the primary's heartbeats", func() bool { return c.ready(monitorName) })
		c.opts.node = func(_ string, o *appnode.Options) { o.Monitors = []string{monitorAddress} }
		c.start(standby)
		c.waitInSync(c.nodeNames()...)
		requireFailover(c)
	})
}

// The nodes are configured with one of three monitors. They discover the others through it, and remember them across a
// restart while it is down.
func TestNodes_DiscoverAllMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	useNewAddress := func(_ string, o *appnode.Options) { o.Monitors = []string{monitorAddress} }
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, node: useNewAddress}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.crashMonitor(monitorName)
		c.loadTarget = monitorAt("m2")
		c.eventually("another leader", func() bool { return c.leader() != "" })
		time.Sleep(time.Second)
		requireFailover(c)
		for _, name := range c.nodeNames() {
			c.stopNode(name)
		}
		for _, name := range c.nodeNames() {
			c.start(name)
		}
		c.waitInSync(c.nodeNames()...)
		requireFailover(c)
	})
}

// The leader can reach the nodes but they cannot connect to it, so another monitor must take over.
func TestLeader_StepsDownIfNodesCannotConnect(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	var unreachable atomic.Value
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, network: func(name string, n daemon.Network) daemon.Network {
		dial := n.Dial
		n.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if strings.HasPrefix(name, "app") && address == unreachable.Load() {
				return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.EHOSTUNREACH}
			}
			return dial(ctx, network, address)
		}
		return n
	}}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		leader := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		unreachable.Store(monitorAt(leader))
		for _, name := range c.nodeNames() {
			c.net.Reset(leader, name)
		}
		c.eventually("a new leader is elected", func() bool { next := c.leader(); return next != "" && next != leader })
		require.EqualValues(t, 1, c.mapStatus().Epoch)
		requireFailover(c)
		require.NotEqual(t, leader, c.leader())
	})
}

// One of three monitors moves while everything else is running. It then becomes the leader, and the primary dies.
func TestMonitorMove_OneOfThree(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		moved := c.followers()[0]
		c.stopMonitor(moved)
		c.moveTo(moved, otherHost)
		c.setLANLatency()
		c.startMonitor(moved)
		c.waitReady(moved)
		c.loadTarget = monitorAt(moved)
		c.eventually("the moved monitor is the leader", func() bool {
			if leader := c.leader(); leader != "" && leader != moved {
				c.stopMonitor(leader)
				c.startMonitor(leader)
				c.waitReady(leader)
			}
			return c.leader() == moved
		})
		requireFailover(c)
	})
}
