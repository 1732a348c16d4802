package wire

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestDifferences(t *testing.T) {
	c := Cluster{Nodes: []NodeView{
		{Name: "app1", State: protocol.StatePrimary, Sees: map[string]string{"app2": SeesUp, "app3": SeesDown, "gone": SeesDown}},
		{Name: "app2", State: protocol.StateStandby, Sees: map[string]string{"app1": SeesDown, "app3": SeesUp}},
		{Name: "app3", State: protocol.StateUnreachable, HeartbeatAgeMS: noticeDelayMS, Sees: map[string]string{"app1": SeesDown, "app2": SeesDown}},
	}}
	require.Equal(t, []Difference{
		{By: "app2", Of: "app1", Sees: SeesDown},
		{By: "app2", Of: "app3", Sees: SeesUp},
	}, c.Differences())
	c.Nodes[2].HeartbeatAgeMS--
	require.Len(t, c.Differences(), 1, "the others may not have noticed yet that it is gone")
	require.Empty(t, Cluster{}.Differences())
	replaced := NodeView{Name: "app1", Sees: map[string]string{"app1": SeesDown}}
	require.Empty(t, Cluster{Nodes: []NodeView{replaced}}.Differences(), "that is its former data directory")
	c.Nodes[0].Closed = "app1 answers no new connections"
	require.Empty(t, c.Differences(), "the monitor does not reach app1 either")
}

// Such a standby takes over after a crash, but a primary that works does not hand over to it.
func TestNoHandoverOfTheAddressIsPredictedToALastChoice(t *testing.T) {
	problems := func(standby NodeView) []string {
		standby.Name, standby.VirtualAddress = "app2", protocol.VirtualAddress{Address: "10.0.0.100", Usable: true}
		primary := NodeView{Name: "app1", VirtualAddress: protocol.VirtualAddress{Address: "10.0.0.100", Trouble: "no carrier"}}
		return Cluster{
			Maps:  []MapView{{Primary: "app1", Failover: FailoverView{Possible: true, Candidate: "app2"}}},
			Nodes: []NodeView{primary, standby},
		}.AddressProblems()
	}
	require.Contains(t, problems(NodeView{})[1], "app2 could hold the virtual address. It takes over after 3 s")
	for _, standby := range []NodeView{{Disk: protocol.Disk{Full: true}}, {Maintenance: true}, {Removed: true}} {
		require.Equal(t, []string{"app1 cannot use the virtual address 10.0.0.100: no carrier"}, problems(standby))
	}
}
