package redis

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
)

// The standby fails, then the monitor, and then the proxy starts. It knows the nodes from its login or from an earlier run,
// and the primary comes last among its addresses.
func TestProxy_StartsWithOnlyThePrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	for _, isSilent := range []bool{false, true} {
		for _, listsNodes := range []bool{false, true} {
			t.Run(fmt.Sprintf("silent=%t,listed=%t", isSilent, listsNodes), func(t *testing.T) {
				t.Parallel()
				framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
					startWithOnlyPrimary(t, c, isSilent, listsNodes)
				})
			})
		}
	}
}

func startWithOnlyPrimary(t *testing.T, c *framework.Cluster, isSilent, listsNodes bool) {
	c.Admin.CreateMap("orders")
	file, stateDir := c.Admin.LoginFile("shop", "orders"), t.TempDir()
	start := func() framework.LocalProxy {
		return c.Clients.StartProxy(file, "orders", func(o *proxy.Options) {
			o.StateDir = stateDir
			if !listsNodes {
				o.Addresses = c.Monitors.Addresses()
			}
		})
	}

	earlier := start()
	require.Equal(t, "1", earlier.Redis().Do("INCR", "n"))
	c.Nodes.Crash("app1")
	require.Equal(t, "2", earlier.Redis().Do("INCR", "n"))
	time.Sleep(time.Second)
	require.NoError(t, earlier.Process.Stop())

	c.Monitors.CrashFirst()
	if isSilent { // as after a power loss, when nothing refuses a connection
		c.Network.Isolate("app1")
		c.Network.Isolate(framework.MonitorName)
	}

	began := time.Now()
	require.Equal(t, "3", start().Redis().Do("INCR", "n"))
	require.Less(t, time.Since(began), 2500*time.Millisecond, "each silent address may take a second")
}
