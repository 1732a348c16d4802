package observability

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// A status combines reports of different ages. These tests sample it while those reports disagree.

const statusSampleInterval = 7 * time.Millisecond

func TestStatus_ConsistentWhileNodeReturns(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		c.Nodes.Crash("app1")
		c.WaitInSync("app2")
		c.Clients.MustPut("k", "v")
		time.Sleep(3 * time.Second)

		c.Nodes.Start("app1")
		sampleStatuses(c, 2*time.Second, framework.MonitorName)
		require.Empty(t, c.Problems())
	})
}

func TestStatus_ConsistentThroughPowerLoss(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, lost := range []struct{ primary, leader bool }{{true, true}, {true, false}, {false, true}, {false, false}} {
		t.Run(fmt.Sprintf("primary=%t,leader=%t", lost.primary, lost.leader), func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				machine := c.Machines.PlacePrimary(lost.primary == lost.leader)
				if !lost.primary {
					machine = machine.Other()
				}
				c.AwaitNoProblem()

				// The monitors query each other every two seconds. Just after that, a failure goes unnoticed the longest.
				time.Sleep(wake.Until(2*time.Second) + 50*time.Millisecond)
				c.Machines.PowerOff(machine)
				sampleStatuses(c, 3*time.Second, machine.Other().Monitor)

				c.Machines.Start(machine)
				sampleStatuses(c, 4*time.Second, c.Monitors.Names()...)
				require.Empty(t, c.Problems())
			})
		})
	}
}

func TestStatus_ConsistentThroughPartition(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		c.Machines.WaitWitnessHealthy()
		c.AwaitNoProblem()

		c.Machines.Partition()
		sampleStatuses(c, 3*time.Second, c.Monitors.Names()...)

		c.Machines.Heal()
		sampleStatuses(c, 4*time.Second, c.Monitors.Names()...)
		require.Empty(t, c.Problems())
	})
}

// sampleStatuses keeps checking the status of the named monitors for the given time. Any bucket must be healthy.
func sampleStatuses(c *framework.Cluster, duration time.Duration, monitors ...string) {
	for start := time.Now(); time.Since(start) < duration; time.Sleep(statusSampleInterval) {
		for _, name := range monitors {
			requireConsistentStatus(c, c.HTTP.ClusterAt(framework.MonitorAt(name)))
		}
	}
}

func requireConsistentStatus(c *framework.Cluster, status wire.Cluster) {
	var out strings.Builder
	require.NoError(c.T, health.WriteStatus(&out, status))
	printed := out.String()
	findings := diagnose.Check(status, time.Now())

	require.False(c.T, findings.Has(diagnose.WitnessUnusable), printed)
	require.NotContains(c.T, printed, "tiebreaker  unreachable")
	for _, m := range status.Maps {
		require.NotContains(c.T, m.Failover.Reason.Summary, "cannot use the bucket")
	}

	// A rolling restart must still wait until each monitor could continue alone.
	if slices.ContainsFunc(status.Monitors, func(m wire.MonitorStatus) bool { return m.Reachable && m.WitnessFault != "" }) {
		require.GreaterOrEqual(c.T, findings.MaxSeverity(), diagnose.AtRisk, printed)
	}

	for _, n := range status.Nodes {
		lacksNode := func(m wire.MapStatus) bool { return !slices.Contains(m.InSync, n.Name) }
		if status.Leader != "" && !slices.ContainsFunc(status.Maps, lacksNode) {
			require.NotEqual(c.T, "catching up", findings.NodeLabel(status, n).State, printed)
		}
	}
}
