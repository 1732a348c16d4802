package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/wire"
)

func isNodeReady(c *framework.Cluster, name string) bool {
	return c.HTTP.Send(http.MethodGet, framework.NodeAt(name)+"/readyz", "").Status == http.StatusOK
}

// A node that cannot know whether it is still in sync must not look healthy, either to a rollout or to a watcher. The
// loss of only the monitor, or only the standby, leaves no such doubt.
func TestIsolation_EndsReadinessAndWatches(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	isolate := func(c *framework.Cluster, name, other string) {
		c.Net.CutBoth(name, other)
		c.Net.CutBoth(name, framework.MonitorName)
	}
	for name, fault := range map[string]struct {
		inject                     func(c *framework.Cluster, primary, standby string)
		primaryReady, standbyReady bool
	}{
		"primary isolated": {isolate, false, true},
		"standby isolated": {func(c *framework.Cluster, primary, standby string) { isolate(c, standby, primary) }, true, false},
		"monitor down":     {func(c *framework.Cluster, _, _ string) { c.Monitors.CrashFirst() }, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				const watchTime = 30 * time.Second
				primary, standby := c.Roles()
				time.AfterFunc(time.Second, func() { fault.inject(c, primary, standby) })

				start := time.Now()
				c.HTTP.SendWithin(watchTime, http.MethodGet, framework.NodeAt(primary)+"/v1/watch", "")

				require.Equal(t, fault.primaryReady, time.Since(start) >= watchTime, "the watch stays open")
				require.Equal(t, fault.primaryReady, isNodeReady(c, primary))
				require.Equal(t, fault.standbyReady, isNodeReady(c, standby))

				c.Net.HealAll()
				c.Eventually("both are ready", func() bool { return isNodeReady(c, primary) && isNodeReady(c, standby) })
			})
		})
	}
}

func TestMonitor_IsNotReadyWithLostRegistry(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("k", "v")
		c.Monitors.CrashFirst()
		c.Monitors.Wipe(framework.MonitorName)
		c.Monitors.StartFirst()
		time.Sleep(3 * time.Second)
		require.False(t, c.Monitors.Ready(framework.MonitorName))

		c.Admin.MustSend(http.MethodPost, wire.PathRebuild, `{"reason":"monitor replaced"}`)
		c.Monitors.WaitReady(framework.MonitorName)
	})
}
