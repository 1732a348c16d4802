package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestDifferences_ListDisagreementsWithMonitor(t *testing.T) {
	c := Cluster{Nodes: []NodeStatus{
		{Name: "app1", State: protocol.StatePrimary, Sees: map[string]string{"app2": SeesUp, "app3": SeesDown, "gone": SeesDown}},
		{Name: "app2", State: protocol.StateStandby, Sees: map[string]string{"app1": SeesDown, "app3": SeesUp}},
		{Name: "app3", State: protocol.StateUnreachable, HeartbeatAgeMS: noticeDelayMS, Sees: map[string]string{"app1": SeesDown, "app2": SeesDown}},
	}}
	require.Equal(t, []Difference{
		{By: "app2", Of: "app1", Sees: SeesDown},
		{By: "app2", Of: "app3", Sees: SeesUp},
	}, c.Differences())
	c.Nodes[2].HeartbeatAgeMS--
	require.Len(t, c.Differences(), 1, "the peers may not have detected the failure yet")
	require.Empty(t, Cluster{}.Differences())
	replaced := NodeStatus{Name: "app1", Sees: map[string]string{"app1": SeesDown}}
	require.Empty(t, Cluster{Nodes: []NodeStatus{replaced}}.Differences(), "the entry refers to the node that it replaced")
	c.Nodes[0].Closed = "app1 answers no new connections"
	require.Empty(t, c.Differences(), "the monitor does not reach app1 either")
}
