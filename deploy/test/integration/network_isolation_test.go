package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func isNodeReady(c *cluster, name string) bool {
	return c.http.send(http.MethodGet, address(name)+"/readyz", "").status == http.StatusOK
}

// A node that cannot know whether it is still in sync must not look healthy, either to a rollout or to a watcher. The
// loss of only the monitor, or only the standby, leaves no such doubt.
func TestIsolation_EndsReadinessAndWatches(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	isolate := func(c *cluster, name, other string) {
		c.net.CutBoth(name, other)
		c.net.CutBoth(name, monitorName)
	}
	for name, fault := range map[string]struct {
		inject                     func(c *cluster, primary, standby string)
		primaryReady, standbyReady bool
	}{
		"primary isolated": {isolate, false, true},
		"standby isolated": {func(c *cluster, primary, standby string) { isolate(c, standby, primary) }, true, false},
		"monitor down":     {func(c *cluster, _, _ string) { c.crashFirstMonitor() }, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				const watchTime = 30 * time.Second
				primary, standby := c.roles()
				time.AfterFunc(time.Second, func() { fault.inject(c, primary, standby) })

				start := time.Now()
				c.http.sendWithin(watchTime, http.MethodGet, address(primary)+"/v1/watch", "")

				require.Equal(t, fault.primaryReady, time.Since(start) >= watchTime, "the watch stays open")
				require.Equal(t, fault.primaryReady, isNodeReady(c, primary))
				require.Equal(t, fault.standbyReady, isNodeReady(c, standby))

				c.net.HealAll()
				c.eventually("both are ready", func() bool { return isNodeReady(c, primary) && isNodeReady(c, standby) })
			})
		})
	}
}

func TestMonitor_IsNotReadyWithLostRegistry(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.mustPut("k", "v")
		c.crashFirstMonitor()
		c.wipeMonitor(monitorName)
		c.startFirstMonitor()
		time.Sleep(3 * time.Second)
		require.False(t, c.ready(monitorName))

		c.mustAdmin(http.MethodPost, wire.PathRebuild, `{"reason":"monitor replaced"}`)
		c.waitReady(monitorName)
	})
}
