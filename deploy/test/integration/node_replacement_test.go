package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// shortReplaceDelay shortens the minute for which an unresponsive node's name stays reserved.
func shortReplaceDelay(o *monitor.Options) { o.Protocol.ForcedFailoverDelay = 2 * time.Second }

// startReplacement starts an empty node on a separate host, under a name that is already in use.
func startReplacement(c *cluster, name string) {
	c.extraNodes[otherHost] = &extraNode{newNode(c.newDisk()), name, name}
	c.startExtraNode(otherHost)
}

func replaceDuringFreeze(c *cluster, name string) {
	c.freeze(name)
	startReplacement(c, name)
	time.Sleep(2 * time.Second)
	c.unfreeze(name)
}

// requireReplacementWaits asserts that the replacement node and the status both report reason for the
// rejection.
func requireReplacementWaits(c *cluster, reason string) {
	c.t.Helper()
	ready := c.http.send(http.MethodGet, address(otherHost)+"/readyz", "")
	require.Equal(c.t, http.StatusServiceUnavailable, ready.status)
	rejected := c.http.cluster().Rejected
	require.Len(c.t, rejected, 1)
	require.Contains(c.t, rejected[0].Rejection.WithUnsafeStep(), reason)
	require.Contains(c.t, string(ready.body), rejected[0].Rejection.Error())
}

func TestReplacementNode_DoesNotDisplaceLastReplica(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 1}, func(t *testing.T, c *cluster) {
		c.mustPut("before", "v")
		c.freeze("app1")
		startReplacement(c, "app1")
		time.Sleep(2 * time.Second)
		requireReplacementWaits(c, "may have the last in-sync replica of map default")
		c.unfreeze("app1")
		c.mustPut("after the freeze", "v")
		time.Sleep(time.Second)
		requireReplacementWaits(c, "another process named app1 is running")

		c.crash("app1")
		time.Sleep(time.Second)
		c.start("app1")
		c.mustPut("after the restart", "v")
		c.verify()
	})
}

func TestReplacementNode_AdmittedByOperator(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const admit = "/v1/nodes/app1/moved?confirm_stopped=true"
	for _, first := range []string{admit, ""} {
		o := clusterOptions{nodes: 1, monitors: 1}
		withCluster(t, o, func(t *testing.T, c *cluster) {
			startReplacement(c, "app1")
			time.Sleep(time.Second)
			require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, admit, "").code())
			c.powerOff("app1")
			time.Sleep(time.Second)
			rejection := c.admin(http.MethodPost, "/v1/failover", `{"to":"app1","force":true,"reason":"lost"}`)
			require.Contains(t, string(rejection.body), "add --confirm-stopped")
			requireReplacementWaits(c, "understudy node admit app1 --confirm-stopped")
			if first != "" {
				c.mustAdmin(http.MethodPost, first, "")
				require.Equal(t, address(otherHost), c.http.cluster().Nodes[0].Address)
				require.False(t, c.mapStatus().Serving)
			}
			c.mustAdmin(http.MethodPost, "/v1/failover", `{"to":"app1","force":true,"reason":"lost","confirm_stopped":true}`)
			c.mustPut("k", "v")
			require.Empty(t, c.http.cluster().Rejected)
		})
	}
}

func TestReplacementNode_AdmittedAfterDelay(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, monitor: shortReplaceDelay}, func(t *testing.T, c *cluster) {
		c.mustPut("before", "v")
		lost, _ := c.roles()
		c.powerOff(lost)
		c.wipe(lost)
		c.moveTo(lost, otherHost)
		c.start(lost)
		time.Sleep(1500 * time.Millisecond)
		requireReplacementWaits(c, "has been unresponsive for 2 s")
		c.verify()
	})
}
