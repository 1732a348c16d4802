package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// The settings in the registry override the flags given at bootstrap, even after a monitor restarts.
func TestRequestTimeout_FollowsClusterSetting(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"request_timeout":"2s"}`)
		c.stopMonitor(monitorName)
		c.startFirstMonitor()
		c.waitInSync(c.nodeNames()...)

		c.mustAdmin(http.MethodPatch, "/v1/config", `{"paused":true}`)
		c.powerOff("app1")
		start := time.Now()
		timeoutCodes := []problem.Code{problem.NoPrimary, problem.Overloaded} // Overloaded until the failure is detected
		require.Contains(t, timeoutCodes, c.http.put(address("app2"), "k", "v").code(), "nodes and monitors should use the same timeout")
		require.Less(t, time.Since(start), 2500*time.Millisecond)

		c.powerOff("app2")
		start = time.Now()
		require.Contains(t, timeoutCodes, c.http.get(monitorAddress, "k").code())
		require.Less(t, time.Since(start), 2500*time.Millisecond)
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"paused":false}`)
		for _, name := range c.nodeNames() {
			c.start(name)
		}
		c.verify()
	})
}
