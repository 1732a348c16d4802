package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestCheck_ReportsOneFirewallOnce(t *testing.T) {
	c := healthy()
	addWitness(&c)
	c.BlockedPaths = []wire.BlockedPath{
		{From: "app2", Address: "10.0.0.1:1"}, {From: "m2", Address: "10.0.0.1:1"}, {From: "m2", Address: "10.0.0.1:2"},
	}

	findings := Check(c, now)
	require.Len(t, findings, 1)
	require.Equal(t, AtRisk, findings.MaxSeverity())
	require.Equal(t, "new connections to 10.0.0.1 fail from app2, m2", findings[0].Summary)
	require.Contains(t, findings[0].NextStep, "ports 1, 2 of 10.0.0.1")
}

func TestCheck_JudgesMachinesExceptOnLoopback(t *testing.T) {
	c := healthy()
	c.Nodes[1].Address = "10.0.0.1:3"
	require.True(t, Check(c, now).Has(MachineCritical), "both nodes are on one machine")

	c.Nodes[0].Address = "127.0.0.1:2"
	c.Nodes[1].Address = "127.0.0.1:3"
	require.Empty(t, Check(c, now))

	loseStandby(&c)
	require.Empty(t, Check(c, now)[0].Command, "a local cluster has no services")
}

func TestCheck_ReportsLostMachineOnce(t *testing.T) {
	c := healthy()
	addWitness(&c)
	loseStandby(&c)
	c.Monitors[1].Reachable = false

	causes := Check(c, now).RootCauses()
	require.Len(t, causes, 1)
	require.Equal(t, "systemctl start understudy-monitor understudy-node", causes[0].Command)
	require.Len(t, Check(c, now).Problems(), 1)

	c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", Address: "10.0.0.2:3", State: protocol.StateUnreachable})
	require.Equal(t, causes, Check(c, now).RootCauses(), "a further node is down with the machine")

	c.Nodes[2].State = protocol.StateSpare
	require.Len(t, Check(c, now).RootCauses(), 2, "a further node shows that the machine is on")
}

func TestCheck_BlamesBlockedPathOnlyOnNetwork(t *testing.T) {
	failReplication := func(c *wire.Cluster) { c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "a", Fault: "timeout"}} }

	for name, test := range map[string]struct {
		change func(*wire.Cluster)
		cause  Code
	}{
		"replication fails":           {failReplication, ReplicationFailing},
		"its own link is slow":        {func(c *wire.Cluster) { c.Nodes[0].ConnectFailed = true }, MonitorLinkSlow},
		"its own port is closed":      {func(c *wire.Cluster) { c.Nodes[0].UnreachableReason = "refused" }, NodePortBlocked},
		"the source's port is closed": {func(c *wire.Cluster) { c.Nodes[1].UnreachableReason = "refused" }, ""},
		"a disk is full":              {func(c *wire.Cluster) { failReplication(c); c.Nodes[1].Disk.Full = true }, ""},
		"another link is slow":        {func(c *wire.Cluster) { c.Nodes[2].ConnectFailed = true }, ""},
		"another port is closed":      {func(c *wire.Cluster) { c.Nodes[2].UnreachableReason = "refused" }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", Address: "10.0.0.4:2", State: protocol.StateSpare})
			c.BlockedPaths = []wire.BlockedPath{{From: "app2", Address: "10.0.0.1:2"}, {From: "app2", Address: "10.0.0.1:1"}}
			test.change(&c)

			var cause Code
			f := Check(c, now).WithCode(ConnectionsBlocked)[0]
			if f.Cause != nil {
				cause = f.Cause.Code
			}
			require.Contains(t, f.NextStep, "ports 1, 2 of 10.0.0.1")
			require.Equal(t, test.cause, cause)
		})
	}
}

func TestCheck_ReportsSharedMachineAlongsideUnusableBucket(t *testing.T) {
	c := healthy()
	addWitness(&c)
	c.Nodes[1].Address = "10.0.0.1:3"
	c.Monitors[1].WitnessFault = "timeout"

	require.Equal(t, "WITNESS_UNUSABLE > MACHINE_CRITICAL MACHINE_CRITICAL", outline(Check(c, now)))
	require.Contains(t, Check(c, now).Problems()[1], "All replicas of a map are on that machine")
}

// The only replica in sync runs with an empty directory, so starting it would not help.
func TestCheck_GivesConsequenceRemedyOfCause(t *testing.T) {
	c := healthy()
	c.Maps = c.Maps[:1]
	c.Maps[0].Serving = false
	c.Maps[0].InSync = []string{"app1"}
	c.Nodes[0].State = protocol.StateUnreachable
	c.Rejected = []wire.NodeEvidence{{Name: "app1", UUID: "new", Address: c.Nodes[0].Address}}
	require.Equal(t, "Mount the data disk of app1, and restart it", Check(c, now).WithCode(MapUnavailable)[0].NextStep)

	// Mounting the disk of the stale standby would not end the outage.
	c.Nodes[1].State = protocol.StateUnreachable
	c.Rejected = []wire.NodeEvidence{{Name: "app2", UUID: "new", Address: c.Nodes[1].Address}}
	require.Contains(t, Check(c, now).WithCode(MapUnavailable)[0].NextStep, "Start app1")
}

// A node that was frozen reports its broken stream in its first heartbeat.
func TestReplicationFailing_BlamesNetworkOnlyIfItLasts(t *testing.T) {
	c := healthy()
	c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "default", Fault: "broken pipe"}}
	nextStep := func() string { return Check(c, now).WithCode(ReplicationFailing)[0].NextStep }
	require.Contains(t, nextStep(), "MTU")

	c.Nodes[1].JustReturned = true
	require.Contains(t, nextStep(), "Wait")
}
