package api

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// requireEvenReads asserts that reads are spread about evenly over exactly the named nodes.
func requireEvenReads(c *framework.Cluster, names ...string) {
	c.T.Helper()
	const readsPerNode = 100
	counts := c.Clients.CountReadsByNode(readsPerNode * len(names))
	require.Len(c.T, counts, len(names))
	for _, name := range names {
		require.InDelta(c.T, readsPerNode, counts[name], readsPerNode/2)
	}
}

// While the setting is enabled, reads are spread evenly over the in-sync set and never go to other nodes.
func TestSpreadReads_BalanceAcrossInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		c.Clients.MustPut("k", "v")
		require.Equal(t, map[string]int{primary: 30}, c.Clients.CountReadsByNode(30))
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"reads":"spread"}`)
		requireEvenReads(c, c.Nodes.Names()...)
		c.Admin.SetMaintenance(standby, true)
		c.Eventually("the standby leaves the in-sync set", func() bool { return len(c.MapStatus().InSync) == 2 })
		require.NotContains(t, c.Clients.CountReadsByNode(30), standby)
		c.Admin.SetMaintenance(standby, false)
		c.WaitInSync(c.Nodes.Names()...)
		requireEvenReads(c, c.Nodes.Names()...)
		require.Equal(t, http.StatusBadRequest, c.Admin.Send(http.MethodPatch, "/v1/config", `{"reads":"standby"}`).Status)
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"reads":"primary"}`)
		require.Equal(t, map[string]int{primary: 30}, c.Clients.CountReadsByNode(30))
		c.Verify()
	})
}

// With spread reads, no single node or link fault causes a failed request or a stale read.
func TestSpreadReads_SingleFaultFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, test := range []struct {
		name     string
		inject   func(c *framework.Cluster, primary, standby string)
		maxPause time.Duration // maximum request latency
	}{
		{"no fault", func(*framework.Cluster, string, string) {}, framework.BaselineLatency},
		{"primary crashes", func(c *framework.Cluster, p, _ string) { c.Nodes.Crash(p) }, 250 * time.Millisecond},
		{"primary freezes", func(c *framework.Cluster, p, _ string) { c.Freeze(p) }, time.Second},
		{"primary freezes and resumes", func(c *framework.Cluster, p, _ string) { c.FreezeFor(p, 900*time.Millisecond) }, time.Second},
		{"primary partitioned from monitor", func(c *framework.Cluster, p, _ string) { c.Net.CutBoth(p, framework.MonitorName) }, time.Second},
		{"primary and a standby are isolated", func(c *framework.Cluster, p, s string) {
			c.Network.Isolate(p)
			c.Network.Isolate(s)
			c.Net.HealBoth(p, s)
		}, 2 * time.Second},
		{"standby crashes", func(c *framework.Cluster, _, s string) { c.Nodes.Crash(s) }, 150 * time.Millisecond},
		{"standby restarts empty", func(c *framework.Cluster, _, s string) { c.Nodes.Crash(s); c.Nodes.Wipe(s); c.Nodes.Start(s) }, 150 * time.Millisecond},
		{"standby loses power", func(c *framework.Cluster, _, s string) { c.Nodes.PowerOff(s) }, 700 * time.Millisecond},
		{"standby freezes", func(c *framework.Cluster, _, s string) { c.Freeze(s) }, 700 * time.Millisecond},
		{"standby freezes briefly", func(c *framework.Cluster, _, s string) { c.FreezeFor(s, 200*time.Millisecond) }, 300 * time.Millisecond},
		{"primary partitioned from standby", func(c *framework.Cluster, p, s string) { c.Net.CutBoth(p, s) }, 700 * time.Millisecond},
		{"standby partitioned from monitor", func(c *framework.Cluster, _, s string) { c.Net.CutBoth(s, framework.MonitorName) }, 75 * time.Millisecond},
		{"monitor to standby is dropped", func(c *framework.Cluster, _, s string) { c.Net.Cut(framework.MonitorName, s) }, 75 * time.Millisecond},
		{"standby to monitor is dropped", func(c *framework.Cluster, _, s string) { c.Net.Cut(s, framework.MonitorName) }, 75 * time.Millisecond},
		{"connections are reset", func(c *framework.Cluster, _, s string) { c.Net.Reset(s, framework.MonitorName) }, 50 * time.Millisecond},
		{"a switchover", func(c *framework.Cluster, _, _ string) { c.Admin.Switchover() }, 50 * time.Millisecond},
		{"standby shuts down", func(c *framework.Cluster, _, s string) { c.Terminate(s) }, 50 * time.Millisecond},
		{"a rolling restart", framework.RollingRestart, 50 * time.Millisecond},
	} {
		run(test.name, func(t *testing.T) {
			t.Parallel()
			o := framework.WithLinksFor(test.maxPause, framework.WithSpreadReads(framework.ThreeNodes()))
			framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) { c.Clients.RequireNoFailedRequest(test.inject, test.maxPause) })
		})
	}
}
