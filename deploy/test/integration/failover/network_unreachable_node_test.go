package failover

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/testsize"
)

// gate is a listener that can reject new connections while leaving established ones open.
type gate struct {
	net.Listener
	closed *atomic.Bool
}

func (g gate) Accept() (net.Conn, error) {
	for {
		conn, err := g.Listener.Accept()
		if err != nil || !g.closed.Load() {
			return conn, err
		}
		_ = conn.Close()
	}
}

// gatedOptions returns options for two nodes, and a flag per node that closes its gate.
func gatedOptions() (framework.Options, map[string]*atomic.Bool) {
	closed, o := map[string]*atomic.Bool{"app1": {}, "app2": {}}, framework.TwoNodes()
	o.Network = func(name string, n daemon.Network) daemon.Network {
		if listen := n.Listen; closed[name] != nil {
			n.Listen = func(ctx context.Context, address string) (net.Listener, error) {
				ln, err := listen(ctx, address)
				return gate{ln, closed[name]}, err
			}
		}
		return n
	}
	return o, closed
}

// A primary that keeps its established connections but accepts no new ones still sends heartbeats, yet is unreachable
// for clients.
func TestUnreachablePrimary_IsReplaced(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	o, closed := gatedOptions()
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		closed[primary].Store(true)
		time.Sleep(4 * time.Second)
		require.Equal(t, standby, c.MapStatus().Primary)
		c.Clients.MustPut("after", "v")
		require.Contains(t, c.MapStatus().Failover.Reason.Error(), "can connect to it at "+framework.NodeAt(primary))
		closed[primary].Store(false)
		c.Eventually("the node is reachable again", func() bool { return c.MapStatus().Failover.Possible })
		closed[standby].Store(true)
		time.Sleep(time.Minute)
		require.EqualValues(t, 2, c.MapStatus().Epoch, "the primary must not flap if the overload follows it")
		require.False(t, c.MapStatus().Serving)
		closed[standby].Store(false)
		c.Eventually("the primary serves", func() bool { return c.MapStatus().Serving })
		c.Verify()
	})
}

// If no node is reachable, the status reports their addresses and the primary role does not flap.
func TestUnreachableNodes_DoNotFlap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	o, closed := gatedOptions()
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for _, node := range closed {
			node.Store(true)
		}
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, c.MapStatus().Epoch)
		for _, n := range c.HTTP.Cluster().Nodes {
			require.Contains(t, n.UnreachableReason, n.Address)
			c.RequireMetric(framework.MonitorAddress, `understudy_node_unreachable{node="`+n.Name+`"} 1`)
		}
		for _, node := range closed {
			node.Store(false)
		}
		c.Eventually("the primary serves", func() bool { return c.MapStatus().Serving })
		c.Verify()
	})
}

// If all disks are slow, changing the primary would only add a pause.
func TestSlowDisks_DoNotFlap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	wait, o := new(atomic.Int64), framework.TwoNodes()
	o.Node = func(_ string, o *appnode.Options) { o.Files = framework.SlowFS{FS: o.Files, Wait: wait} }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for _, latency := range []time.Duration{1500 * time.Millisecond, 3 * time.Second} {
			wait.Store(int64(latency))
			for deadline := time.Now().Add(20 * time.Second); time.Now().Before(deadline); {
				c.Clients.Put(c.LoadTarget, "slow", "v")
			}
		}
		wait.Store(0)
		require.EqualValues(t, 1, c.MapStatus().Epoch)
		c.Verify()
	})
}
