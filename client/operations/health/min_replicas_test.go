package health

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestAssess_ReadDoesNotRefuteRejectedWrites(t *testing.T) {
	c := wire.Cluster{
		Cluster: "c1", Leader: "m1", Settings: protocol.DefaultSettings(),
		Nodes: []wire.NodeStatus{{Name: "app1", State: protocol.StateUnreachable}},
		Maps:  []wire.MapStatus{{Name: protocol.DefaultMapName, Epoch: 1, Primary: "app1", InSync: []string{"app1"}}},
	}
	require.Equal(t, AtRisk, Assess(c, Process{}, nil).ExitCode)
	c.Settings.MinReplicas = 2
	require.Equal(t, Unavailable, Assess(c, Process{}, nil).ExitCode)
}
