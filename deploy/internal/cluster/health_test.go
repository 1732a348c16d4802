package cluster

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// healthyStatus returns the status of a healthy cluster with two replicas and a spare.
func healthyStatus() wire.Cluster {
	return wire.Cluster{
		Leader:   "m1",
		Monitors: []wire.MonitorStatus{{Name: "m1", Leader: true, Reachable: true}},
		Maps: []wire.MapStatus{{
			Name: "default", Primary: "a", Serving: true, InSync: []string{"a", "b"}, Members: []string{"a", "b"}, Spares: []string{"c"},
			Failover: wire.FailoverStatus{Possible: true, Candidate: "b"},
		}},
		Nodes: []wire.NodeStatus{
			{Name: "a", State: protocol.StatePrimary, PeerStatus: map[string]string{"b": wire.PeerUp, "c": wire.PeerUp}},
			{Name: "b", State: protocol.StateStandby},
			{Name: "c", State: protocol.StateSpare},
		},
	}
}

func TestDiagnose_ReportsFaults(t *testing.T) {
	require.Empty(t, Diagnose(healthyStatus(), 2))
	for want, injectFault := range map[string]func(c *wire.Cluster){
		"no leader yet":                        func(c *wire.Cluster) { c.Leader = "" },
		"a is the primary of map default but":  func(c *wire.Cluster) { c.Maps[0].Serving = false },
		"map default needs 2 in-sync replicas": func(c *wire.Cluster) { c.Maps[0].InSync = []string{"a"} },
		"replication factor is 2; members are": func(c *wire.Cluster) { c.Maps[0].Members = []string{"a", "b", "c"} },
		"b is leaving the in-sync set":         func(c *wire.Cluster) { c.Maps[0].Leaving = []string{"b"} },
		"1 nodes are not members":              func(c *wire.Cluster) { c.Maps[0].Spares = nil },
		"failover is not possible: why": func(c *wire.Cluster) {
			c.Maps[0].Failover = wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "why"}}
		},
		"d, e is leaving":                func(c *wire.Cluster) { c.Maps = append(c.Maps, c.Maps[0]); c.Maps[1].Leaving = []string{"d", "e"} },
		"m1 is unreachable":              func(c *wire.Cluster) { c.Monitors[0].Reachable = false },
		"b is catching-up":               func(c *wire.Cluster) { c.Nodes[1].State = protocol.StateCatchingUp },
		"a is primary-alone":             func(c *wire.Cluster) { c.Nodes[0].State = protocol.StatePrimaryAlone },
		"b is in maintenance or removed": func(c *wire.Cluster) { c.Nodes[1].Maintenance = true },
		"b was last seen 2s ago":         func(c *wire.Cluster) { c.Nodes[1].HeartbeatAgeMS = 2000 },
		"c has a stray replica":          func(c *wire.Cluster) { c.Nodes[2].Maps = []wire.NodeMapStatus{{State: protocol.StateSpare}} },
		"a sees c down":                  func(c *wire.Cluster) { c.Nodes[0].PeerStatus["c"] = wire.PeerDown },
	} {
		c := healthyStatus()
		injectFault(&c)
		require.Contains(t, Diagnose(c, 2), want)
	}
}

func TestDiagnose_AcceptsSingleReplica(t *testing.T) {
	c := healthyStatus()
	c.Maps[0].InSync, c.Maps[0].Members, c.Maps[0].Spares = []string{"a"}, []string{"a"}, []string{"b", "c"}
	c.Maps[0].Failover = wire.FailoverStatus{}
	c.Nodes[0].State, c.Nodes[1].State = protocol.StatePrimaryAlone, protocol.StateSpare
	require.Empty(t, Diagnose(c, 1))
}
