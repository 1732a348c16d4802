package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestDisagreements_CompareNodesWithMonitor(t *testing.T) {
	c := Cluster{Nodes: []NodeStatus{
		{Name: "app1", State: protocol.StatePrimary, PeerStatus: map[string]string{"app2": PeerUp, "app3": PeerDown, "gone": PeerDown}},
		{Name: "app2", State: protocol.StateStandby, PeerStatus: map[string]string{"app1": PeerDown, "app3": PeerUp}},
		{
			Name: "app3", State: protocol.StateUnreachable, HeartbeatAgeMS: PeerDetectionDelay.Milliseconds(),
			PeerStatus: map[string]string{"app1": PeerDown, "app2": PeerDown},
		},
	}}
	require.Equal(t, []Disagreement{
		{Observer: "app2", Subject: "app1", Status: PeerDown},
		{Observer: "app2", Subject: "app3", Status: PeerUp},
	}, c.Disagreements())
	c.Nodes[2].HeartbeatAgeMS--
	require.Len(t, c.Disagreements(), 1, "the peers may not have detected the failure yet")
	require.Empty(t, Cluster{}.Disagreements())
	replaced := NodeStatus{Name: "app1", PeerStatus: map[string]string{"app1": PeerDown}}
	require.Empty(t, Cluster{Nodes: []NodeStatus{replaced}}.Disagreements(), "the entry refers to the node that it replaced")
	c.Nodes[0].UnreachableReason = "app1 answers no new connections"
	require.Empty(t, c.Disagreements(), "the monitor does not reach app1 either")
}
