package integration

import (
	"context"
	"net"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/sys/disk"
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
func gatedOptions() (clusterOptions, map[string]*atomic.Bool) {
	closed, o := map[string]*atomic.Bool{"app1": {}, "app2": {}}, twoNodes()
	o.network = func(name string, n daemon.Network) daemon.Network {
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
	skipInShortSuite(t)
	t.Parallel()
	o, closed := gatedOptions()
	withCluster(t, o, func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		closed[primary].Store(true)
		time.Sleep(4 * time.Second)
		require.Equal(t, standby, c.mapStatus().Primary)
		c.mustPut("after", "v")
		require.Contains(t, c.mapStatus().Failover.Reason.Error(), "can connect to it at "+address(primary))
		closed[primary].Store(false)
		c.eventually("the node is reachable again", func() bool { return c.mapStatus().Failover.Possible })
		closed[standby].Store(true)
		time.Sleep(time.Minute)
		require.EqualValues(t, 2, c.mapStatus().Epoch, "the primary must not flap if the overload follows it")
		require.False(t, c.mapStatus().Serving)
		closed[standby].Store(false)
		c.eventually("the primary serves", func() bool { return c.mapStatus().Serving })
		c.verify()
	})
}

// If no node is reachable, the status reports their addresses and the primary role does not flap.
func TestUnreachableNodes_DoNotFlap(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	o, closed := gatedOptions()
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for _, node := range closed {
			node.Store(true)
		}
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, c.mapStatus().Epoch)
		for _, n := range c.http.cluster().Nodes {
			require.Contains(t, n.UnreachableReason, n.Address)
			c.requireMetric(monitorAddress, `understudy_node_unreachable{node="`+n.Name+`"} 1`)
		}
		for _, node := range closed {
			node.Store(false)
		}
		c.eventually("the primary serves", func() bool { return c.mapStatus().Serving })
		c.verify()
	})
}

// slowFS adds latency to every fsync.
type slowFS struct {
	disk.FS
	wait *atomic.Int64
}

func (s slowFS) OpenFile(op, name string, flag int, perm os.FileMode) (disk.File, error) {
	f, err := s.FS.OpenFile(op, name, flag, perm)
	return slowFile{f, s.wait}, err
}

type slowFile struct {
	disk.File
	wait *atomic.Int64
}

func (f slowFile) Datasync(op string) error {
	time.Sleep(time.Duration(f.wait.Load()))
	return f.File.Datasync(op)
}

// If all disks are slow, changing the primary would only add a pause.
func TestSlowDisks_DoNotFlap(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	wait, o := new(atomic.Int64), twoNodes()
	o.node = func(_ string, o *appnode.Options) { o.Files = slowFS{o.Files, wait} }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for _, latency := range []time.Duration{1500 * time.Millisecond, 3 * time.Second} {
			wait.Store(int64(latency))
			for deadline := time.Now().Add(20 * time.Second); time.Now().Before(deadline); {
				c.put(c.loadTarget, "slow", "v")
			}
		}
		wait.Store(0)
		require.EqualValues(t, 1, c.mapStatus().Epoch)
		c.verify()
	})
}
