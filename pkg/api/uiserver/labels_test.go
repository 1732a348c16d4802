package uiserver

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestStatus_CauseAndNodeLabels(t *testing.T) {
	down := func(c *wire.Cluster, name string, ageMS int64) {
		c.Nodes = append(c.Nodes, wire.NodeStatus{Name: name, State: protocol.StateUnreachable, HeartbeatAgeMS: ageMS})
	}
	for _, test := range []struct {
		change  func(c *wire.Cluster)
		cause   string
		standby string // app2's label in the diagram
	}{
		{func(*wire.Cluster) {}, "", "standby: in sync"},
		{func(c *wire.Cluster) { c.Nodes[1].State = protocol.StateUnreachable }, "app2 is down", "down: "},
		{func(c *wire.Cluster) {
			c.Nodes[1].State, c.Nodes[1].HeartbeatAgeMS = protocol.StateUnreachable, 5000
			c.Nodes[0].PeerStatus = map[string]string{"app2": wire.PeerUp}
		}, "app2 is unresponsive, but other nodes can reach it", "unresponsive: "},
		{func(c *wire.Cluster) {
			down(c, "app3", 9000)
			down(c, "app4", 500)
			down(c, "app5", 700)
		}, "app4 is down (and 2 more)", "standby: in sync"},
		{func(c *wire.Cluster) {
			for _, name := range []string{"app3", "app4", "app5", "app6"} {
				down(c, name, 500)
			}
		}, "app3 is down (and 3 more)", "standby: in sync"},
		{func(c *wire.Cluster) {
			c.Nodes[1].State, c.Maps[0].InSync = protocol.StateCatchingUp, []string{"app1"}
			c.Maps[0].Members = []string{"app1", "app2"}
		}, "app2 is catching up", "standby: catching up"},
		{func(c *wire.Cluster) { c.Nodes[1].Maintenance = true }, "app2 is in maintenance", "standby: maintenance"},
		{func(c *wire.Cluster) { c.Monitors = append(c.Monitors, wire.MonitorStatus{Name: "m2"}) }, "Monitor m2 is down or unreachable", "standby: in sync"},
		{func(c *wire.Cluster) { c.SourceNode = "app1" }, "app1 cannot reach any monitor", "standby: in sync"},
		{func(c *wire.Cluster) { c.Settings.Paused = true }, "Automatic failover is paused", "standby: in sync"},
	} {
		c := healthy(1)
		test.change(&c)
		v := NewStatus("m1", c, AllPermissions())
		require.Equal(t, test.cause, v.Cause)
		require.Equal(t, "primary: serving", v.Nodes[0].Role+": "+v.Nodes[0].Activity)
		require.Equal(t, test.standby, v.Nodes[1].Role+": "+v.Nodes[1].Activity)
		require.Empty(t, NewStatus("m1", c, Permissions{Map: func(protocol.MapID) bool { return true }}).Cause, "the cause would reveal machine names")
	}
}

func TestStatus_SourcesFollowReplicationChain(t *testing.T) {
	c := healthy(1)
	c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", State: protocol.StateStandby})
	for i, upstream := range []string{"", "", "app2"} {
		c.Nodes[i].Maps = []wire.NodeMapStatus{{Name: "default", Upstream: upstream}}
	}
	sources := func() (all [][]string) {
		for _, n := range NewStatus("m1", c, AllPermissions()).Nodes {
			all = append(all, n.Sources)
		}
		return all
	}
	require.Equal(t, [][]string{nil, {"app1"}, {"app2"}}, sources())
	c.Maps[0].Serving = false
	require.Equal(t, [][]string{nil, nil, nil}, sources())
}

func TestStatus_HidesRemedyThatNamesMachine(t *testing.T) {
	c := healthy(1)
	c.Nodes[1].Address = "10.9.8.7:7400"
	c.Nodes[1].State = protocol.StateUnreachable
	c.Maps[0].InSync = []string{"app1"}
	c.Maps[0].Failover = wire.FailoverStatus{}

	text, err := json.Marshal(NewStatus("m1", c, Permissions{Map: func(protocol.MapID) bool { return true }}))
	require.NoError(t, err)
	require.NotContains(t, string(text), "10.9.8.7")
}

func TestStatus_PrimaryServesDuringRestore(t *testing.T) {
	c := healthy(3)
	c.Maps[2].Hidden = true
	c.Maps[2].Serving = false

	require.Equal(t, "serves 2 maps", NewStatus("m1", c, AllPermissions()).Nodes[0].Activity)
}
