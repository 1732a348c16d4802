package failover

import (
	"testing"
	"time"

	"understudy.example/deploy/test/integration/framework"
)

// No single node or link fault may fail a request through the monitor. Requests may be delayed up to the guaranteed
// pause.
func TestSingleFault_FailsNoRequest(t *testing.T) {
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, test := range []struct {
		name     string
		nodes    int
		inject   func(c *framework.Cluster, primary, standby string)
		maxPause time.Duration // maximum request latency
	}{
		{"no fault", 2, func(*framework.Cluster, string, string) {}, framework.BaselineLatency},
		{"primary crashes", 2, func(c *framework.Cluster, p, _ string) { c.Nodes.Crash(p) }, 250 * time.Millisecond},
		{"primary crashes with three nodes", 3, func(c *framework.Cluster, p, _ string) { c.Nodes.Crash(p) }, 250 * time.Millisecond},
		{"primary loses power", 2, func(c *framework.Cluster, p, _ string) { c.Nodes.PowerOff(p) }, time.Second},
		{"primary freezes", 2, func(c *framework.Cluster, p, _ string) { c.Freeze(p) }, time.Second},
		{"primary freezes briefly", 2, func(c *framework.Cluster, p, _ string) { c.FreezeFor(p, 200*time.Millisecond) }, 300 * time.Millisecond},
		{"primary freezes and resumes", 2, func(c *framework.Cluster, p, _ string) { c.FreezeFor(p, 900*time.Millisecond) }, time.Second},
		{"primary restarts immediately", 2, func(c *framework.Cluster, p, _ string) { c.Nodes.Crash(p); c.Nodes.Start(p) }, 250 * time.Millisecond},
		{"primary restarts empty", 2, func(c *framework.Cluster, p, _ string) { c.Nodes.Crash(p); c.Nodes.Wipe(p); c.Nodes.Start(p) }, 250 * time.Millisecond},
		{"standby crashes", 2, func(c *framework.Cluster, _, s string) { c.Nodes.Crash(s) }, 150 * time.Millisecond},
		{"standby loses power", 2, func(c *framework.Cluster, _, s string) { c.Nodes.PowerOff(s) }, 700 * time.Millisecond},
		{"standby freezes", 2, func(c *framework.Cluster, _, s string) { c.Freeze(s) }, 700 * time.Millisecond},
		{"primary partitioned from monitor", 2, func(c *framework.Cluster, p, _ string) { c.Net.CutBoth(p, framework.MonitorName) }, time.Second},
		{"primary partitioned from standby", 2, func(c *framework.Cluster, p, s string) { c.Net.CutBoth(p, s) }, 700 * time.Millisecond},
		{"primary is isolated", 2, func(c *framework.Cluster, p, s string) { c.Net.CutBoth(p, s); c.Net.CutBoth(p, framework.MonitorName) }, 1500 * time.Millisecond},
		{"primary and a standby are isolated", 3, func(c *framework.Cluster, p, s string) {
			c.Network.Isolate(p)
			c.Network.Isolate(s)
			c.Net.HealBoth(p, s)
		}, 2 * time.Second},
		{"standby partitioned from monitor", 2, func(c *framework.Cluster, _, s string) { c.Net.CutBoth(s, framework.MonitorName) }, 50 * time.Millisecond},
		{"connections are reset", 2, func(c *framework.Cluster, p, _ string) { c.Net.Reset(p, framework.MonitorName) }, 250 * time.Millisecond},
		{"a switchover", 2, func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }, 50 * time.Millisecond},
		{"switchover with three nodes", 3, func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }, 50 * time.Millisecond},
		{"switchover and switchback", 2, func(c *framework.Cluster, _, _ string) { c.Admin.Switchover(); c.Admin.Switchover() }, 50 * time.Millisecond},
		{"primary shuts down", 2, func(c *framework.Cluster, p, _ string) { c.Terminate(p) }, 50 * time.Millisecond},
		{"standby shuts down", 2, func(c *framework.Cluster, _, s string) { c.Terminate(s) }, 50 * time.Millisecond},
		{"a rolling restart", 2, framework.RollingRestart, 50 * time.Millisecond},
		{"primary goes into maintenance", 2, func(c *framework.Cluster, p, _ string) { c.Admin.SetMaintenance(p, true) }, 50 * time.Millisecond},
		{"standby goes into maintenance", 2, func(c *framework.Cluster, _, s string) { c.Admin.SetMaintenance(s, true) }, 50 * time.Millisecond},
		{"primary crashes while failover is paused", 2, func(c *framework.Cluster, p, _ string) {
			c.Admin.PauseFailover(true)
			c.Nodes.Crash(p)
			time.Sleep(3 * time.Second)
			c.Admin.PauseFailover(false)
		}, 3200 * time.Millisecond},
		{"manual failover", 2, func(c *framework.Cluster, _, _ string) { c.Admin.MustSend("POST", "/v1/failover", "") }, 250 * time.Millisecond},
	} {
		run(test.name, func(t *testing.T) {
			t.Parallel()
			o := framework.WithLinksFor(test.maxPause, framework.Options{Nodes: test.nodes})
			framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) { c.Clients.RequireNoFailedRequest(test.inject, test.maxPause) })
		})
	}
}
