package diagnose

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// slowDisk returns a fault that slows the disk of one node.
func slowDisk(node int) func(*wire.Cluster) {
	return func(c *wire.Cluster) {
		c.Nodes[node].Disk.SlowFlushMS = 300
	}
}

func TestSlowDisk_SuggestsMaintenanceOnlyIfItHelps(t *testing.T) {
	const primary, standby = 0, 1
	for name, test := range map[string]struct {
		node   int
		change func(*wire.Cluster)
		helps  bool
	}{
		"primary":          {primary, func(*wire.Cluster) {}, true},
		"standby":          {standby, func(*wire.Cluster) {}, true},
		"both":             {primary, slowDisk(standby), false},
		"no standby":       {primary, loseStandby, false},
		"no candidate":     {primary, blockFailover(protocol.ReasonPriorityZero), false},
		"stalled partner":  {primary, func(c *wire.Cluster) { c.Nodes[standby].Disk.OldestUnsyncedMS = 3000 }, false},
		"too few replicas": {standby, func(c *wire.Cluster) { c.Settings.MinReplicas = 2 }, false},
		"not in sync":      {standby, func(c *wire.Cluster) { c.Nodes[standby].Name = "spare" }, false},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			slowDisk(test.node)(&c)
			test.change(&c)

			found := Check(c, now).WithCode(DiskSlow).ForSubject(Subject{KindNode, c.Nodes[test.node].Name})
			require.Len(t, found, 1)
			require.Equal(t, test.helps, found[0].Command != "")
			require.Equal(t, test.helps && test.node == primary, strings.Contains(found[0].NextStep, "switch over"))
		})
	}
}

func TestSlowDisk_StatesCostOfMaintenance(t *testing.T) {
	c := healthy()
	slowDisk(0)(&c)
	nextStep := func() string { return Check(c, now).WithCode(DiskSlow)[0].NextStep }
	require.Contains(t, nextStep(), "one replica and no failover")

	third := c.Nodes[1]
	third.Name = "app3"
	c.Nodes = append(c.Nodes, third)
	for i := range c.Maps {
		c.Maps[i].InSync = []string{"app1", "app2", "app3"}
	}
	require.Contains(t, nextStep(), "one replica fewer")
}

func TestSlowDisk_CausesOnlyWhatItExplains(t *testing.T) {
	c := healthy()
	slowDisk(1)(&c)
	blockFailover(protocol.ReasonPriorityZero)(&c)
	c.Nodes[1].NeverPromoted = true
	c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "map0", WriteDelayMS: 300}}
	causeOf := func(code Code) Code { return Check(c, now).WithCode(code)[0].root().Code }

	require.Equal(t, DiskSlow, causeOf(StandbySlow))
	require.Equal(t, PriorityZero, causeOf(FailoverUnavailable))

	c.Maps[0].InSync = []string{"app1"}
	require.Equal(t, DiskSlow, causeOf(FailoverUnavailable))
}
