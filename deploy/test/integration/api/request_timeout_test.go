package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
)

// The settings in the registry override the flags given at bootstrap, even after a monitor restarts.
func TestRequestTimeout_FollowsClusterSetting(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"request_timeout":"2s"}`)
		c.Monitors.Stop(framework.MonitorName)
		c.Monitors.StartFirst()
		c.WaitInSync(c.Nodes.Names()...)

		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"paused":true}`)
		c.Nodes.PowerOff("app1")
		start := time.Now()
		timeoutCodes := []problem.Code{problem.NoPrimary, problem.Overloaded} // Overloaded until the failure is detected
		require.Contains(t, timeoutCodes, c.HTTP.Put(framework.NodeAt("app2"), "k", "v").Code(), "nodes and monitors should use the same timeout")
		require.Less(t, time.Since(start), 2500*time.Millisecond)

		c.Nodes.PowerOff("app2")
		start = time.Now()
		require.Contains(t, timeoutCodes, c.HTTP.Get(framework.MonitorAddress, "k").Code())
		require.Less(t, time.Since(start), 2500*time.Millisecond)
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"paused":false}`)
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		c.Verify()
	})
}
