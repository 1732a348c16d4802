package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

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
}
