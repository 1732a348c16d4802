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
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

func TestAsyncStandby_BacksOffFromDeadPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var dials atomic.Int64
	o := framework.WithAsyncStandbys(false)
	o.Node = func(name string, o *appnode.Options) {
		o.Async = name == framework.AsyncName
		dial := o.Network.Dial
		o.Network.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if name == framework.AsyncName {
				dials.Add(1)
			}
			return dial(ctx, network, address)
		}
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.Crash("app1")
		c.Nodes.Crash("app2")
		time.Sleep(5 * protocol.AsyncHeartbeatInterval)
		dials.Store(0)
		time.Sleep(3 * protocol.AsyncHeartbeatInterval)
		require.LessOrEqual(t, dials.Load(), int64(3))

		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		c.Clients.MustPut("k", "v")
		time.Sleep(protocol.AsyncHeartbeatInterval / 4) // A new epoch resets the backoff.
		require.Equal(t, "v", string(c.Clients.StaleRead(framework.AsyncName, "/v1/kv/k").Body))
	})
}
