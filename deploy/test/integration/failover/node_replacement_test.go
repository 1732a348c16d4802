package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// requireReplacementWaits asserts that the replacement node and the status both report reason for the
// rejection.
func requireReplacementWaits(c *framework.Cluster, reason string) {
	c.T.Helper()
	ready := c.HTTP.Send(http.MethodGet, framework.NodeAt(framework.OtherHost)+"/readyz", "")
	require.Equal(c.T, http.StatusServiceUnavailable, ready.Status)
	rejected := c.HTTP.Cluster().Rejected
	require.Len(c.T, rejected, 1)
	require.Contains(c.T, rejected[0].Rejection.WithUnsafeStep(), reason)
	require.Contains(c.T, string(ready.Body), rejected[0].Rejection.Error())
}

func TestReplacementNode_DoesNotDisplaceLastReplica(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 1}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "v")
		c.Freeze("app1")
		c.Nodes.StartReplacement("app1")
		time.Sleep(2 * time.Second)
		requireReplacementWaits(c, "may have the last in-sync replica of map default")
		c.Unfreeze("app1")
		c.Clients.MustPut("after the freeze", "v")
		time.Sleep(time.Second)
		requireReplacementWaits(c, "another process named app1 is running")

		c.Nodes.Crash("app1")
		time.Sleep(time.Second)
		c.Nodes.Start("app1")
		c.Clients.MustPut("after the restart", "v")
		c.Verify()
	})
}

func TestReplacementNode_AdmittedByOperator(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const admit = "/v1/nodes/app1/moved?confirm_stopped=true"
	for _, first := range []string{admit, ""} {
		o := framework.Options{Nodes: 1, Monitors: 1}
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			c.Nodes.StartReplacement("app1")
			time.Sleep(time.Second)
			require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, admit, "").Code())
			c.Nodes.PowerOff("app1")
			time.Sleep(time.Second)
			rejection := c.Admin.Send(http.MethodPost, "/v1/failover", `{"to":"app1","force":true,"reason":"lost"}`)
			require.Contains(t, string(rejection.Body), "add --confirm-stopped")
			requireReplacementWaits(c, "understudy node admit app1 --confirm-stopped")
			if first != "" {
				c.Admin.MustSend(http.MethodPost, first, "")
				require.Equal(t, framework.NodeAt(framework.OtherHost), c.HTTP.Cluster().Nodes[0].Address)
				require.False(t, c.MapStatus().Serving)
			}
			c.Admin.MustSend(http.MethodPost, "/v1/failover", `{"to":"app1","force":true,"reason":"lost","confirm_stopped":true}`)
			c.Clients.MustPut("k", "v")
			require.Empty(t, c.HTTP.Cluster().Rejected)
		})
	}
}

func TestReplacementNode_AdmittedAfterDelay(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3, Monitor: framework.ShortReplaceDelay}, func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "v")
		lost, _ := c.Roles()
		c.Nodes.PowerOff(lost)
		c.Nodes.Wipe(lost)
		c.Nodes.MoveTo(lost, framework.OtherHost)
		c.Nodes.Start(lost)
		time.Sleep(1500 * time.Millisecond)
		requireReplacementWaits(c, "has been unresponsive for 2 s")
		c.Verify()
	})
}
