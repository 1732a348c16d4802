package integration

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// Both machines are upgraded simultaneously. One node delays its shutdown until the other is back in sync, so no write
// waits longer than for a switchover.
func TestShutdown_SimultaneousRestartsAreSerialized(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		time.Sleep(time.Minute)
		pause := c.measurePause("p", func() {
			var restarts sync.WaitGroup
			for _, name := range c.nodeNames() {
				restarts.Go(func() {
					c.terminate(name)
					time.Sleep(2 * time.Second) // time for the new process to read its journals
					c.start(name)
				})
			}
			restarts.Wait()
			c.waitReplicas()
		})
		require.Less(t, pause, 100*time.Millisecond)
		c.verify()
	})
}

// Shutdown does not wait for a node that has been down for a while, and waits only a bounded time for one that does not
// return.
func TestShutdown_LastNodeWaitIsBounded(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(time.Second)
		c.terminate(standby)
		start := time.Now()
		c.terminate(primary)
		require.InDelta(t, 5, time.Since(start).Seconds(), 0.1)

		c.start(primary)
		c.waitInSync(primary)
		time.Sleep(10 * time.Second)
		start = time.Now()
		c.terminate(primary)
		require.Less(t, time.Since(start), 100*time.Millisecond)
	})
}

// The signal races with the startup. Wherever it arrives, the process must exit without an error.
func TestShutdown_DuringStartupSucceeds(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		_, standby := c.roles()
		c.stopNode(standby)
		c.stopMonitor(monitorName)
		for range 20 {
			c.start(standby)
			c.stopNode(standby)
			c.startFirstMonitor()
			c.stopMonitor(monitorName)
		}
	})
}
