package integration

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

func TestAsyncStandby_BacksOffFromDeadPrimary(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var dials atomic.Int64
	o := withAsyncStandbys(false)
	o.node = func(name string, o *appnode.Options) {
		o.Async = name == asyncName
		dial := o.Network.Dial
		o.Network.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			if name == asyncName {
				dials.Add(1)
			}
			return dial(ctx, network, address)
		}
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{})
		c.waitAsyncCaughtUp(asyncName)
		c.crash("app1")
		c.crash("app2")
		time.Sleep(5 * protocol.AsyncHeartbeatInterval)
		dials.Store(0)
		time.Sleep(3 * protocol.AsyncHeartbeatInterval)
		require.LessOrEqual(t, dials.Load(), int64(3))

		c.start("app1")
		c.start("app2")
		c.mustPut("k", "v")
		time.Sleep(protocol.AsyncHeartbeatInterval / 4) // A new epoch resets the backoff.
		require.Equal(t, "v", string(c.staleRead(asyncName, "/v1/kv/k").body))
	})
}
