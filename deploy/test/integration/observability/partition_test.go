package observability

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/webui"
)

// The machine that lost the witness must not suggest that the other has failed, whichever role its node had.
func TestStatus_PartitionedMachine(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, withLeader := range map[string]bool{"primary with leader": true, "primary with follower": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				loser := c.Machines.PlacePrimary(withLeader)
				c.Machines.Partition()
				time.Sleep(bucketFaultDetectionTime)
				if c.Machines.WitnessInSyncNames()[0] == loser.Monitor {
					loser = loser.Other()
				}

				for _, addr := range []string{framework.MonitorAt(loser.Monitor), framework.NodeAt(loser.Node)} {
					p := requireLocalView(c, addr)
					require.Len(t, p.findings.RootCauses(), 1, p.printed)
					require.Equal(t, diagnose.MonitorPartitioned, p.findings[0].Code)
					require.Contains(t, p.view.Cause, loser.Other().Monitor+", which holds the tiebreaker")
					require.False(t, p.findings.Has(diagnose.WitnessUnusable))
				}
				require.Equal(t, loser.Node+" is down", predictionAt(c, framework.MonitorAt(loser.Other().Monitor)).view.Cause)

				// Without the bucket, it cannot know who holds the witness.
				c.Machines.PartitionFromBucket(loser)
				time.Sleep(bucketFaultDetectionTime)
				p := requireLocalView(c, framework.MonitorAt(loser.Monitor))
				require.Equal(t, loser.Other().Node+" is unreachable from here", p.view.Cause)
			})
		})
	}
}

func TestStatus_MonitorWithoutQuorum(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(_ *testing.T, c *framework.Cluster) {
		monitor := c.Monitors.Leader()
		c.Network.PartitionFromCluster(monitor)
		time.Sleep(framework.SettleDelay)

		requireLocalView(c, framework.MonitorAt(monitor))
	})
}

// requireLocalView asserts that the process at addr reports an outage, but no failure of what it cannot reach.
func requireLocalView(c *framework.Cluster, addr string) prediction {
	p := predictionAt(c, addr)
	checkPrintedStatus(c, p)
	require.Equal(c.T, health.Unavailable, p.health.ExitCode)
	require.Equal(c.T, webui.Failure, p.view.Health)
	require.Contains(c.T, p.printed, "unreachable from here")

	encoded, err := json.Marshal([]any{p.status, p.findings, p.view, p.printed})
	require.NoError(c.T, err)
	require.NotRegexp(c.T, `is down|down for|"role":"down"|"serving":true|(  |")in sync|Start |can reach the object store`,
		string(encoded))
	return p
}
