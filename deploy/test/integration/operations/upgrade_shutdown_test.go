package operations

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// Both machines are upgraded simultaneously. One node delays its shutdown until the other is back in sync, so no write
// waits longer than for a switchover.
func TestShutdown_SimultaneousRestartsAreSerialized(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		time.Sleep(time.Minute)
		pause := c.Clients.MeasurePause("p", func() {
			var restarts sync.WaitGroup
			for _, name := range c.Nodes.Names() {
				restarts.Go(func() {
					c.Terminate(name)
					time.Sleep(2 * time.Second) // time for the new process to read its journals
					c.Nodes.Start(name)
				})
			}
			restarts.Wait()
			c.WaitReplicas()
		})
		require.Less(t, pause, 100*time.Millisecond)
		c.Verify()
	})
}

// Shutdown does not wait for a node that has been down for a while, and waits only a bounded time for one that does not
// return.
func TestShutdown_LastNodeWaitIsBounded(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		time.Sleep(time.Second)
		c.Terminate(standby)
		start := time.Now()
		c.Terminate(primary)
		require.InDelta(t, 5, time.Since(start).Seconds(), 0.1)
		require.Equal(t, 1, c.Logs.Count("until a standby can take over"))

		c.Nodes.Start(primary)
		c.WaitInSync(primary)
		time.Sleep(10 * time.Second)
		start = time.Now()
		c.Terminate(primary)
		require.Less(t, time.Since(start), 100*time.Millisecond)
		require.Equal(t, 1, c.Logs.Count("until a standby can take over"))
	})
}

// The signal races with the startup. Wherever it arrives, the process must exit without an error.
func TestShutdown_DuringStartupSucceeds(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		c.Nodes.Stop(standby)
		c.Monitors.Stop(framework.MonitorName)
		for range 20 {
			c.Nodes.Start(standby)
			c.Nodes.Stop(standby)
			c.Monitors.StartFirst()
			c.Monitors.Stop(framework.MonitorName)
		}
	})
}
