package failover

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// withClone runs scenario once a clone of the primary has been running alongside it.
func withClone(t *testing.T, monitors int, scenario func(t *testing.T, c *framework.Cluster, original, other string)) {
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: monitors, Monitor: framework.ShortReplaceDelay}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		original, other := c.Roles()
		c.Clients.MustPut("before", "v")
		c.Nodes.StartClone(original, original, framework.OtherHost)
		time.Sleep(time.Second)
		c.Clients.MustPut("after", "v")
		scenario(t, c, original, other)
	})
}

func TestClone_NeverTakesNameOfOriginal(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, outage := range map[string]func(c *framework.Cluster, original string){
		"crash":      func(c *framework.Cluster, name string) { c.Nodes.Crash(name) },
		"power loss": func(c *framework.Cluster, name string) { c.Nodes.PowerOff(name) },
		"clone restarts too": func(c *framework.Cluster, original string) {
			c.Nodes.Crash(original)
			c.Nodes.CrashExtra(framework.OtherHost)
			c.Nodes.StartExtra(framework.OtherHost)
		},
		"leader changes": func(c *framework.Cluster, original string) {
			leader := c.Monitors.Leader()
			c.Nodes.Crash(original)
			c.Freeze(leader)
			time.Sleep(3 * time.Second)
			c.Unfreeze(leader)
		},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "crash" {
				testsize.FullOnly(t)
			}
			withClone(t, 3, func(t *testing.T, c *framework.Cluster, original, _ string) {
				outage(c, original)
				time.Sleep(8 * time.Second) // longer than the replacement delay
				c.Nodes.Start(original)
				c.WaitReplicas()

				require.Equal(t, framework.NodeAt(original), c.NodeStatus(original).Address)
				require.Equal(t, "a clone of "+original+" runs at "+framework.NodeAt(framework.OtherHost), c.Finding(diagnose.NodeRejected).Summary)
				c.Verify()

				c.Nodes.RemoveExtra(framework.OtherHost)
				c.Eventually("the status is healthy", func() bool { return len(c.Problems()) == 0 })
			})
		})
	}
}

func TestClone_IsAdmittedByOperator(t *testing.T) {
	t.Parallel()
	withClone(t, 1, func(t *testing.T, c *framework.Cluster, original, other string) {
		admit := "/v1/nodes/" + original + "/moved"
		require.Equal(t, problem.DuplicateNode, c.Admin.Send(http.MethodPost, admit, "").Code(), "the original is running")

		c.Nodes.Crash(original)
		c.WaitInSync(other)
		c.Admin.MustSend(http.MethodPost, admit, "")
		c.WaitReplicas()
		require.Equal(t, framework.NodeAt(framework.OtherHost), c.NodeStatus(original).Address)
		require.Zero(t, c.Finding(diagnose.NodeRejected))

		c.Nodes.Crash(other)
		c.CheckServed()
	})
}

// A clone lacks everything that the original has stored since, so it cannot stand in for the last in-sync replica.
func TestClone_CannotReplaceLastReplica(t *testing.T) {
	t.Parallel()
	withClone(t, 1, func(t *testing.T, c *framework.Cluster, original, other string) {
		c.Nodes.Crash(other)
		c.WaitInSync(original)
		c.Clients.MustPut("last", "v")
		c.Nodes.Crash(original)
		time.Sleep(2 * time.Second)

		require.Equal(t, problem.WouldLoseData, c.Admin.Send(http.MethodPost, "/v1/nodes/"+original+"/moved", "").Code())
		require.False(t, c.MapStatus().Serving)

		c.Nodes.Start(original)
		c.CheckServed()
	})
}

// If the last in-sync replica is lost, its clone may be the best copy. See docs/troubleshooting.md.
func TestClone_ReplacesLostOriginalAfterMonitorRestart(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		original, other := c.Roles()
		c.Nodes.Crash(other)
		c.WaitInSync(original)
		c.Clients.MustPut("k", "v")
		c.Nodes.StartClone(original, original, framework.OtherHost)
		time.Sleep(time.Second)
		c.Nodes.PowerOff(original)

		c.Monitors.Crash("m1")
		c.Monitors.Start("m1")
		c.Nodes.Start(other)
		time.Sleep(5 * time.Second)
		c.Admin.MustSend(http.MethodPost, "/v1/nodes/"+original+"/moved", "")

		c.CheckServed()
	})
}

// The clone boots first, so the original counts as the clone. Once the other is deleted, it must not be told to stop.
func TestClone_OriginalIsAdmittedAsAdvised(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		c.Nodes.Stop(standby)
		c.WaitInSync(primary)
		c.Nodes.StartClone(standby, standby, framework.OtherHost)
		time.Sleep(10 * time.Second)
		c.Nodes.Start(standby)
		time.Sleep(5 * time.Second)
		require.Equal(t, "Stop the clone", c.Finding(diagnose.NodeRejected).NextStep)

		c.Nodes.RemoveExtra(framework.OtherHost)
		time.Sleep(5 * time.Second)
		require.Contains(t, c.Finding(diagnose.NodeRejected).NextStep, "run understudy node admit "+standby)

		c.Admin.MustSend(http.MethodPost, "/v1/nodes/"+standby+"/moved", "")
		c.WaitInSync(primary, standby)
		require.Zero(t, c.Finding(diagnose.NodeRejected))
	})
}
