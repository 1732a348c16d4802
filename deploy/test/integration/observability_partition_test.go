package integration

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/webui"
)

// The machine that lost the witness must not suggest that the other has failed, whichever role its node had.
func TestStatus_PartitionedMachine(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, withLeader := range map[string]bool{"primary with leader": true, "primary with follower": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, twoMachines(), func(t *testing.T, c *cluster) {
				loser := c.placePrimary(withLeader)
				c.partitionMachines()
				time.Sleep(bucketFaultDetectionTime)
				if c.witnessInSyncNames()[0] == loser.monitor {
					loser = loser.other()
				}

				for _, addr := range []string{monitorAt(loser.monitor), address(loser.node)} {
					p := requireLocalView(c, addr)
					require.Len(t, p.findings.RootCauses(), 1, p.printed)
					require.Equal(t, diagnose.MonitorPartitioned, p.findings[0].Code)
					require.Contains(t, p.view.Cause, loser.other().monitor+", which holds the witness")
					require.False(t, p.findings.Has(diagnose.WitnessUnusable))
				}
				require.Equal(t, loser.node+" is down", predictionAt(c, monitorAt(loser.other().monitor)).view.Cause)

				// Without the bucket, it cannot know who holds the witness.
				c.partitionFromBucket(loser)
				time.Sleep(bucketFaultDetectionTime)
				p := requireLocalView(c, monitorAt(loser.monitor))
				require.Equal(t, loser.other().node+" is unreachable from here", p.view.Cause)
			})
		})
	}
}

func TestStatus_MonitorWithoutQuorum(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(_ *testing.T, c *cluster) {
		monitor := c.leader()
		c.partitionFromCluster(monitor)
		time.Sleep(settleDelay)

		requireLocalView(c, monitorAt(monitor))
	})
}

// requireLocalView asserts that the process at addr reports an outage, but no failure of what it cannot reach.
func requireLocalView(c *cluster, addr string) prediction {
	p := predictionAt(c, addr)
	checkPrintedStatus(c, p)
	require.Equal(c.t, health.Unavailable, p.health.ExitCode)
	require.Equal(c.t, webui.Failure, p.view.Health)
	require.Contains(c.t, p.printed, "unreachable from here")

	encoded, err := json.Marshal([]any{p.status, p.findings, p.view, p.printed})
	require.NoError(c.t, err)
	require.NotRegexp(c.t, `is down|down for|"role":"down"|"serving":true|(  |")in sync|Start |Check the object store`,
		string(encoded))
	return p
}
