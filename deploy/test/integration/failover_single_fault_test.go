package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// baselineLatency bounds a request without any fault, including connection setup, on the links of [cluster.setLANLatency].
const baselineLatency = 10 * time.Millisecond

// withLinksFor returns o with links on which maxPause is attainable. Skew can triple a LAN's delay, and the round trips of
// a first request alone then exceed baselineLatency, for example with UNDERSTUDY_SKEW=15617 or with TLS.
func withLinksFor(maxPause time.Duration, o clusterOptions) clusterOptions {
	o.unskewed = maxPause == baselineLatency
	return o
}

// No single node or link fault may fail a request through the monitor. Requests may be delayed up to the guaranteed
// pause.
func TestSingleFault_FailsNoRequest(t *testing.T) {
	t.Parallel()
	run := sampledRunner(t)
	for _, test := range []struct {
		name     string
		nodes    int
		inject   func(c *cluster, primary, standby string)
		maxPause time.Duration // maximum request latency
	}{
		{"no fault", 2, func(*cluster, string, string) {}, baselineLatency},
		{"primary crashes", 2, func(c *cluster, p, _ string) { c.crash(p) }, 250 * time.Millisecond},
		{"primary crashes with three nodes", 3, func(c *cluster, p, _ string) { c.crash(p) }, 250 * time.Millisecond},
		{"primary loses power", 2, func(c *cluster, p, _ string) { c.powerOff(p) }, time.Second},
		{"primary freezes", 2, func(c *cluster, p, _ string) { c.freeze(p) }, time.Second},
		{"primary freezes briefly", 2, func(c *cluster, p, _ string) { freezeFor(c, p, 200*time.Millisecond) }, 300 * time.Millisecond},
		{"primary freezes and resumes", 2, func(c *cluster, p, _ string) { freezeFor(c, p, 900*time.Millisecond) }, time.Second},
		{"primary restarts immediately", 2, func(c *cluster, p, _ string) { c.crash(p); c.start(p) }, 250 * time.Millisecond},
		{"primary restarts empty", 2, func(c *cluster, p, _ string) { c.crash(p); c.wipe(p); c.start(p) }, 250 * time.Millisecond},
		{"standby crashes", 2, func(c *cluster, _, s string) { c.crash(s) }, 150 * time.Millisecond},
		{"standby loses power", 2, func(c *cluster, _, s string) { c.powerOff(s) }, 700 * time.Millisecond},
		{"standby freezes", 2, func(c *cluster, _, s string) { c.freeze(s) }, 700 * time.Millisecond},
		{"primary partitioned from monitor", 2, func(c *cluster, p, _ string) { c.net.CutBoth(p, monitorName) }, time.Second},
		{"primary partitioned from standby", 2, func(c *cluster, p, s string) { c.net.CutBoth(p, s) }, 700 * time.Millisecond},
		{"primary is isolated", 2, func(c *cluster, p, s string) { c.net.CutBoth(p, s); c.net.CutBoth(p, monitorName) }, 1500 * time.Millisecond},
		{"primary and a standby are isolated", 3, func(c *cluster, p, s string) {
			c.isolate(p)
			c.isolate(s)
			c.net.HealBoth(p, s)
		}, 2 * time.Second},
		{"standby partitioned from monitor", 2, func(c *cluster, _, s string) { c.net.CutBoth(s, monitorName) }, 50 * time.Millisecond},
		{"connections are reset", 2, func(c *cluster, p, _ string) { c.net.Reset(p, monitorName) }, 250 * time.Millisecond},
		{"a switchover", 2, func(c *cluster, _, _ string) { c.switchover() }, 50 * time.Millisecond},
		{"switchover with three nodes", 3, func(c *cluster, _, _ string) { c.switchover() }, 50 * time.Millisecond},
		{"switchover and switchback", 2, func(c *cluster, _, _ string) { c.switchover(); c.switchover() }, 50 * time.Millisecond},
		{"primary shuts down", 2, func(c *cluster, p, _ string) { c.terminate(p) }, 50 * time.Millisecond},
		{"standby shuts down", 2, func(c *cluster, _, s string) { c.terminate(s) }, 50 * time.Millisecond},
		{"a rolling restart", 2, rollingRestart, 50 * time.Millisecond},
		{"primary goes into maintenance", 2, func(c *cluster, p, _ string) { c.setMaintenance(p, true) }, 50 * time.Millisecond},
		{"standby goes into maintenance", 2, func(c *cluster, _, s string) { c.setMaintenance(s, true) }, 50 * time.Millisecond},
		{"primary crashes while failover is paused", 2, func(c *cluster, p, _ string) {
			c.pauseFailover(true)
			c.crash(p)
			time.Sleep(3 * time.Second)
			c.pauseFailover(false)
		}, 3200 * time.Millisecond},
		{"manual failover", 2, func(c *cluster, _, _ string) { c.mustAdmin("POST", "/v1/failover", "") }, 250 * time.Millisecond},
	} {
		run(test.name, func(t *testing.T) {
			t.Parallel()
			o := withLinksFor(test.maxPause, clusterOptions{nodes: test.nodes})
			withCluster(t, o, func(_ *testing.T, c *cluster) { requireNoFailedRequest(c, test.inject, test.maxPause) })
		})
	}
}

// requireNoFailedRequest injects and heals a fault under a strict load. It asserts that no request fails and that every
// latency is below maxPause.
func requireNoFailedRequest(c *cluster, inject func(c *cluster, primary, standby string), maxPause time.Duration) {
	c.t.Helper()
	c.setLANLatency()
	primary, standby := c.roles()
	l := c.startStrictLoad()
	time.Sleep(300 * time.Millisecond)
	inject(c, primary, standby)
	time.Sleep(1500 * time.Millisecond)
	c.heal()
	c.waitInSync(c.nodeNames()...)
	time.Sleep(100 * time.Millisecond)
	longest := l.stopAndVerify()
	c.t.Logf("slowest of %d requests took %s", l.calls, longest)
	require.Less(c.t, longest, maxPause)
}

// freezeFor freezes a node for d.
func freezeFor(c *cluster, name string, d time.Duration) {
	c.freeze(name)
	time.Sleep(d)
	c.unfreeze(name)
}

// rollingRestart restarts the nodes one at a time, as for an upgrade.
func rollingRestart(c *cluster, primary, standby string) {
	for _, name := range []string{standby, primary} {
		c.terminate(name)
		c.start(name)
		c.waitInSync(c.nodeNames()...)
	}
}
