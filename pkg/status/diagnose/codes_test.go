package diagnose

import (
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// counted returns the codes that the metric reports for c.
func counted(c wire.Cluster) []Code {
	counts := Check(c, now).Counts()
	maps.DeleteFunc(counts, func(_ Code, count int) bool { return count == 0 })
	return slices.Collect(maps.Keys(counts))
}

func pauseFailover(c *wire.Cluster) {
	c.Settings.Paused = true
	for i := range c.Maps {
		c.Maps[i].Failover = wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonPaused}}
	}
}

func maintainStandby(c *wire.Cluster) {
	loseStandby(c)
	c.Nodes[1].State = protocol.StateMaintenance
	c.Nodes[1].Maintenance = true
}

func TestCounts_OmitConsequencesOfPlannedWork(t *testing.T) {
	for name, test := range map[string]struct {
		change func(*wire.Cluster)
		want   []Code
	}{
		"pause":       {pauseFailover, []Code{FailoverPaused}},
		"maintenance": {maintainStandby, []Code{NodeMaintenance}},
		"the standby's machine is off for maintenance": {
			func(c *wire.Cluster) {
				addWitness(c)
				maintainStandby(c)
				loseStandby(c)
				c.Monitors[1].Reachable = false
			},
			[]Code{NodeMaintenance},
		},
		"a node that is still needed stops in maintenance": {
			func(c *wire.Cluster) {
				maintainStandby(c)
				loseStandby(c)
				c.Maps[0].InSync = []string{"app1", "app2"}
			},
			[]Code{NodeDown, FailoverUnavailable},
		},
		"another standby fails during maintenance": {
			func(c *wire.Cluster) {
				maintainStandby(c)
				loseStandby(c)
				c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", Address: "10.0.0.4:2", State: protocol.StateUnreachable})
				c.Maps[0].Members = []string{"app1", "app2", "app3"}
			},
			[]Code{NodeMaintenance, NodeDown, FailoverUnavailable},
		},
		"the standby fails on the machine of a spare in maintenance": {
			func(c *wire.Cluster) {
				loseStandby(c)
				spare := wire.NodeStatus{Name: "app3", Address: "10.0.0.2:3", State: protocol.StateUnreachable, Maintenance: true}
				c.Nodes = append(c.Nodes, spare)
			},
			[]Code{NodeMaintenance, NodeDown, FailoverUnavailable},
		},
		"resuming would not help": {
			func(c *wire.Cluster) { pauseFailover(c); blockFailover(protocol.ReasonPriorityZero)(c) },
			[]Code{FailoverPaused, FailoverUnavailable},
		},
		"the standby fails during a pause": {
			func(c *wire.Cluster) { pauseFailover(c); loseStandby(c) },
			[]Code{FailoverPaused, NodeDown, FailoverUnavailable},
		},
		"a second fault blocks the failover": {
			func(c *wire.Cluster) { maintainStandby(c); blockFailover(protocol.ReasonStaleDirectory)(c) },
			[]Code{NodeMaintenance, FailoverUnavailable},
		},
		"requests fail": {
			func(c *wire.Cluster) { maintainStandby(c); c.Settings.MinReplicas = 2 },
			[]Code{NodeMaintenance, MapBelowMinReplicas},
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			test.change(&c)
			require.ElementsMatch(t, test.want, counted(c))
		})
	}
}

func TestFaults_OmitWhatIsChosenOrQuiet(t *testing.T) {
	c := healthy()
	c.Nodes = c.Nodes[:1]
	c.Maps = []wire.MapStatus{{Name: "a", Primary: "app1", Serving: true, InSync: []string{"app1"}}}
	c.Nodes[0].Build.FeatureLevel = 1
	require.Equal(t, "FAILOVER_UNAVAILABLE VERSION_SKEW", outline(Check(c, now)))
	require.Equal(t, "FAILOVER_UNAVAILABLE", outline(Check(c, now).Faults()))

	c.Settings.ReplicationFactor = 1
	require.Empty(t, Check(c, now).Faults())
}

func TestCodes_LabelEveryNodeFault(t *testing.T) {
	for _, d := range Codes {
		if d.Code.Is(NodeFault | StopsNode) {
			require.NotEmpty(t, d.Label, d.Code)
		}
	}
}
