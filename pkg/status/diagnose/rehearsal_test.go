package diagnose

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

var (
	noSpace  = protocol.Rehearsal{Error: "no space left on device", NoSpace: true}
	noAccess = protocol.Rehearsal{Error: "access /data: permission denied"}
)

func TestRehearsal_SeverityDependsOnRole(t *testing.T) {
	addSpare := func(c *wire.Cluster) {
		c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", Address: "10.0.0.4:2", State: protocol.StateSpare})
	}

	for name, test := range map[string]struct {
		outline  string
		severity Severity
		change   func(*wire.Cluster)
	}{
		"full standby": {"DISK_FULL > MACHINE_CRITICAL", AtRisk, func(c *wire.Cluster) { c.Nodes[1].Disk.Rehearsal = noSpace }},
		"denied standby": {"DISK_FAILED > MACHINE_CRITICAL", AtRisk, func(c *wire.Cluster) {
			c.Nodes[1].Disk.Rehearsal = noAccess
		}},
		"standby that is back in sync after a rejected write": {"DISK_FULL > MACHINE_CRITICAL", AtRisk, func(c *wire.Cluster) {
			c.Nodes[1].Disk = protocol.Disk{LacksSpace: true, Rehearsal: noSpace}
		}},
		"standby that is out of sync": {"DISK_FULL > FAILOVER_UNAVAILABLE", AtRisk, func(c *wire.Cluster) {
			loseStandby(c)
			c.Nodes[1].State = protocol.StateCatchingUp
			c.Nodes[1].Disk = protocol.Disk{Full: true, Rehearsal: noSpace}
		}},
		"primary that still writes": {"DISK_FULL > MACHINE_CRITICAL", AtRisk, func(c *wire.Cluster) {
			c.Nodes[0].Disk.Rehearsal = noSpace
		}},
		"primary that rejects writes": {"DISK_FULL > PRIMARY_DISK_UNWRITABLE", Critical, func(c *wire.Cluster) {
			c.Nodes[0].Disk = protocol.Disk{LacksSpace: true, Rehearsal: noSpace}
		}},
		"spare": {"DISK_FULL", Warning, func(c *wire.Cluster) {
			addSpare(c)
			c.Nodes[2].Disk.Rehearsal = noSpace
		}},
		"one of three replicas": {"DISK_FULL", Warning, func(c *wire.Cluster) {
			addSpare(c)
			for i := range c.Maps {
				c.Maps[i].InSync = []string{"app1", "app2", "app3"}
			}
			c.Nodes[1].Disk.Rehearsal = noSpace
		}},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy()
			test.change(&c)

			findings := Check(c, now)
			require.Equal(t, test.outline, outline(findings))
			require.Equal(t, test.severity, findings.MaxSeverity())
		})
	}
}

// The primary still serves, so its failed rehearsal is not why the map has no standby.
func TestRehearsal_ExplainsNoOtherFinding(t *testing.T) {
	for _, rehearsal := range []protocol.Rehearsal{noSpace, noAccess} {
		c := healthy()
		maintainStandby(&c)
		c.Nodes[0].Disk.Rehearsal = rehearsal

		findings := Check(c, now)
		require.Equal(t, NodeMaintenance, findings.WithCode(FailoverUnavailable)[0].Cause.Code)
		require.Empty(t, findings.WithTraits(StopsNode))
	}
}

// After chown -R root, the probe fails too. The disk is fine, and replacing it would discard a replica.
func TestDiskFailed_SuggestsCheckingOwnerFirst(t *testing.T) {
	c := healthy()
	c.Nodes[1].Disk = protocol.Disk{Failure: "create generation.json.tmp: permission denied", Rehearsal: noAccess}
	require.Contains(t, Check(c, now).WithCode(DiskFailed)[0].NextStep, "owner")
}
