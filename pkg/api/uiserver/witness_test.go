package uiserver

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// twoMachines returns a healthy cluster with app1 and m1 on one machine, app2 and m2 on another, and a bucket.
func twoMachines() wire.Cluster {
	c := healthy(1)
	c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8080", "10.0.0.2:8080"
	c.Monitors = []wire.MonitorStatus{
		{Name: "m1", Address: "10.0.0.1:8079", Reachable: true, Leader: true},
		{Name: "m2", Address: "10.0.0.2:8079", Reachable: true},
		{Name: "vote", Address: "https://s3.example.org/votes/shop", Reachable: true, InSync: []string{"m1", "m2"}},
	}
	return c
}

func TestStatus_SummaryWithWitness(t *testing.T) {
	const (
		safe      = "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost."
		unreached = " cannot reach the bucket (no answer)"
	)
	needsText := func(nodes string) string {
		return "app1 serves map default, but requests would wait if the machine of " + nodes + " failed."
	}
	for name, test := range map[string]struct {
		change         func(c *wire.Cluster)
		summary, cause string
		reason         string // why app1's machine is critical
	}{
		"healthy": {change: func(*wire.Cluster) {}, summary: safe},
		"the standby's monitor cannot reach the bucket": {
			change:  func(c *wire.Cluster) { c.Monitors[1].WitnessFault = "monitor m2" + unreached },
			summary: needsText("app1"), cause: "Monitor m2 cannot use the bucket", reason: "monitor m2 cannot use the bucket",
		},
		"the primary's monitor cannot reach the bucket": {
			change: func(c *wire.Cluster) {
				c.Monitors[0].WitnessFault, c.Monitors[2].Reachable = "monitor m1"+unreached, false
			},
			summary: needsText("app2"), cause: "Monitor m1 cannot use the bucket",
		},
		"the standby's monitor is down, and then the bucket": {
			change: func(c *wire.Cluster) {
				c.Monitors[1].Reachable, c.Monitors[1].WitnessFault = false, "monitor m2 is missing"
				c.Monitors[2].Reachable, c.Monitors[2].WitnessFault = false, "monitor m1"+unreached
			},
			summary: needsText("app1"), cause: "Monitor m2 is down or unreachable", reason: "monitor m2 is unreachable",
		},
		"the disk of the standby's monitor hangs": {
			change:  func(c *wire.Cluster) { c.Monitors[1].StalledMS = 1000 },
			summary: needsText("app1"), cause: "The disk of monitor m2 is stalled or very slow", reason: "monitor m2 cannot write to its disk",
		},
		"the disk of the standby's monitor has failed": {
			change:  func(c *wire.Cluster) { c.Monitors[1].DiskFault = "monitor m2 has a failed disk (EIO)" },
			summary: needsText("app1"), cause: "Monitor m2 cannot write to its disk", reason: "monitor m2 cannot write to its disk",
		},
		"one monitor": {
			change:  func(c *wire.Cluster) { c.Monitors = []wire.MonitorStatus{c.Monitors[0], c.Monitors[2]} },
			summary: needsText("app1"), reason: "no monitor runs on another machine",
			cause: "The bucket has no effect with only one monitor",
		},
		"both monitors on one machine": {
			change:  func(c *wire.Cluster) { c.Monitors[1].Address = "10.0.0.1:8078" },
			summary: needsText("app1"), reason: "no monitor runs on another machine",
			cause: "app1 and m1, m2 are on the same machine",
		},
		"monitors on dedicated machines": {
			change: func(c *wire.Cluster) {
				c.Monitors[0].Address, c.Monitors[1].Address, c.Monitors[1].Reachable = "10.0.0.3:8079", "10.0.0.4:8079", false
			},
			summary: safe, cause: "Monitor m2 is down or unreachable",
		},
		"everything on loopback": {
			change: func(c *wire.Cluster) {
				c.Monitors[0].Address, c.Monitors[1].Address = "127.0.0.1:1", "127.0.0.1:2"
				c.Nodes[0].Address, c.Nodes[1].Address = "127.0.0.1:3", "127.0.0.1:4"
				c.Monitors[1].WitnessFault = "monitor m2" + unreached
			},
			summary: safe, cause: "Monitor m2 cannot use the bucket",
		},
	} {
		c := twoMachines()
		test.change(&c)
		v := NewStatus("m1", c, AllPermissions())
		require.Equal(t, test.summary, v.Summary, name)
		require.Equal(t, test.cause, v.Cause, name)
		if err := diagnose.CheckMachineLoss(c.Monitors, c.Nodes[0].Address); test.reason == "" {
			require.NoError(t, err, name)
		} else {
			require.EqualError(t, err, test.reason, name)
		}
	}
}

// The web UI contacts other processes at the monitors' addresses, so the bucket must not be listed as a monitor.
func TestStatus_DoesNotListWitnessAsMonitor(t *testing.T) {
	v := NewStatus("m1", twoMachines(), AllPermissions())
	require.Len(t, v.Monitors, 2)
	require.Equal(t, &webui.Witness{Name: "vote", Reachable: true, InSync: []string{"m1", "m2"}}, v.Witness)
}

func TestStatus_ShowsLimitedFailoverToMapUser(t *testing.T) {
	c := twoMachines()
	c.Monitors[1].Reachable = false
	c.Maps[0].Failover.Possible, c.Maps[0].Failover.Reason.Summary = false, "not if its machine fails"
	v := NewStatus("m1", c, Permissions{Map: func(protocol.MapID) bool { return true }})
	require.Equal(t, "app1 serves map default, but requests would wait if the machine of a primary failed.", v.Summary)
	require.Len(t, v.Problems, 1)
	require.Contains(t, v.Problems[0], "failover is limited for map default")
	require.Nil(t, v.Witness)
}
