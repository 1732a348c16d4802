package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestRestartFault_NamesUnitOfItsProcess(t *testing.T) {
	c := healthy()
	c.Monitors[0].RestartFault = &wire.RestartFault{Kind: wire.RestartDisabled}
	c.Nodes[1].RestartFault = &wire.RestartFault{Kind: wire.RestartDisabled}

	findings := Check(c, now)
	require.Len(t, findings, 2)
	require.Equal(t, Warning, findings.MaxSeverity())
	require.Equal(t, "systemctl enable understudy-monitor", findings[0].Command)
	require.Equal(t, "systemctl enable understudy-node", findings[1].Command)
}

// The monitor keeps the last heartbeat of a node that is down.
func TestRestartFault_IgnoresStaleReport(t *testing.T) {
	c := healthy()
	c.Nodes[1].RestartFault = &wire.RestartFault{Kind: wire.RestartDisabled}
	c.Nodes[1].State = protocol.StateUnreachable
	require.False(t, Check(c, now).Has(RestartWouldFail))
}
