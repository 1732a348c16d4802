package integration

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// Both machines are upgraded at the same moment. One node stays until the other is back in sync, so
// no write waits for longer than at a switchover.
func TestShutdown_SimultaneousRestartsAreSerialized(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		time.Sleep(time.Minute)
		pause := c.measurePause("p", func() {
			var restarts sync.WaitGroup
			for _, name := range c.names() {
				restarts.Go(func() {
					c.terminate(name)
					time.Sleep(2 * time.Second) // until the new process has read its journals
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

// Nothing waits for a node that has been gone for longer, nor for one that does not return.
func TestShutdown_LastNodeWaitIsBounded(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		time.Sleep(time.Second)
		c.terminate(standby)
		began := time.Now()
		c.terminate(primary)
		require.InDelta(t, 5, time.Since(began).Seconds(), 0.1)

		c.start(primary)
		c.waitInSync(primary)
		time.Sleep(10 * time.Second)
		began = time.Now()
		c.terminate(primary)
		require.Less(t, time.Since(began), 100*time.Millisecond)
	})
}
