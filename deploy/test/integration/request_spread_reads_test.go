package integration

import (
	"math/rand/v2"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// withSpreadReads returns o with reads spread over all replicas.
func withSpreadReads(o clusterOptions) clusterOptions {
	before := o.settings
	o.settings = func(s *protocol.Settings) {
		if before != nil {
			before(s)
		}
		s.Reads = protocol.ReadsSpread
	}
	return o
}

// countReadsByNode reads a key n times through the monitor and counts the responses per node.
func countReadsByNode(c *cluster, n int) map[string]int {
	c.t.Helper()
	counts := map[string]int{}
	for range n {
		resp := c.http.get(monitorAddress, "k")
		require.Empty(c.t, resp.code())
		require.Equal(c.t, "v", string(resp.body))
		counts[resp.header.Get(wire.HeaderNode)]++
	}
	return counts
}

// requireEvenReads asserts that reads are spread about evenly over exactly the named nodes.
func requireEvenReads(c *cluster, names ...string) {
	c.t.Helper()
	const readsPerNode = 100
	counts := countReadsByNode(c, readsPerNode*len(names))
	require.Len(c.t, counts, len(names))
	for _, name := range names {
		require.InDelta(c.t, readsPerNode, counts[name], readsPerNode/2)
	}
}

// While the setting is enabled, reads are spread evenly over the in-sync set and never go to other nodes.
func TestSpreadReads_BalanceAcrossInSyncSet(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		c.mustPut("k", "v")
		require.Equal(t, map[string]int{primary: 30}, countReadsByNode(c, 30))
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"reads":"spread"}`)
		requireEvenReads(c, c.nodeNames()...)
		c.setMaintenance(standby, true)
		c.eventually("the standby leaves the in-sync set", func() bool { return len(c.mapStatus().InSync) == 2 })
		require.NotContains(t, countReadsByNode(c, 30), standby)
		c.setMaintenance(standby, false)
		c.waitInSync(c.nodeNames()...)
		requireEvenReads(c, c.nodeNames()...)
		require.Equal(t, http.StatusBadRequest, c.admin(http.MethodPatch, "/v1/config", `{"reads":"standby"}`).status)
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"reads":"primary"}`)
		require.Equal(t, map[string]int{primary: 30}, countReadsByNode(c, 30))
		c.verify()
	})
}

// With spread reads, no single node or link fault causes a failed request or a stale read.
func TestSpreadReads_SingleFaultFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, test := range []struct {
		name     string
		inject   func(c *cluster, primary, standby string)
		maxPause time.Duration // maximum request latency
	}{
		{"no fault", func(*cluster, string, string) {}, baselineLatency},
		{"primary crashes", func(c *cluster, p, _ string) { c.crash(p) }, 250 * time.Millisecond},
		{"primary freezes", func(c *cluster, p, _ string) { c.freeze(p) }, time.Second},
		{"primary freezes and resumes", func(c *cluster, p, _ string) { freezeFor(c, p, 900*time.Millisecond) }, time.Second},
		{"primary partitioned from monitor", func(c *cluster, p, _ string) { c.net.CutBoth(p, monitorName) }, time.Second},
		{"primary and a standby are isolated", func(c *cluster, p, s string) {
			c.isolate(p)
			c.isolate(s)
			c.net.HealBoth(p, s)
		}, 2 * time.Second},
		{"standby crashes", func(c *cluster, _, s string) { c.crash(s) }, 150 * time.Millisecond},
		{"standby restarts empty", func(c *cluster, _, s string) { c.crash(s); c.wipe(s); c.start(s) }, 150 * time.Millisecond},
		{"standby loses power", func(c *cluster, _, s string) { c.powerOff(s) }, 700 * time.Millisecond},
		{"standby freezes", func(c *cluster, _, s string) { c.freeze(s) }, 700 * time.Millisecond},
		{"standby freezes briefly", func(c *cluster, _, s string) { freezeFor(c, s, 200*time.Millisecond) }, 300 * time.Millisecond},
		{"primary partitioned from standby", func(c *cluster, p, s string) { c.net.CutBoth(p, s) }, 700 * time.Millisecond},
		{"standby partitioned from monitor", func(c *cluster, _, s string) { c.net.CutBoth(s, monitorName) }, 75 * time.Millisecond},
		{"monitor to standby is dropped", func(c *cluster, _, s string) { c.net.Cut(monitorName, s) }, 75 * time.Millisecond},
		{"standby to monitor is dropped", func(c *cluster, _, s string) { c.net.Cut(s, monitorName) }, 75 * time.Millisecond},
		{"connections are reset", func(c *cluster, _, s string) { c.net.Reset(s, monitorName) }, 50 * time.Millisecond},
		{"a switchover", func(c *cluster, _, _ string) { c.switchover() }, 50 * time.Millisecond},
		{"standby shuts down", func(c *cluster, _, s string) { c.terminate(s) }, 50 * time.Millisecond},
		{"a rolling restart", rollingRestart, 50 * time.Millisecond},
	} {
		run(test.name, func(t *testing.T) {
			t.Parallel()
			o := withLinksFor(test.maxPause, withSpreadReads(threeNodes()))
			withCluster(t, o, func(_ *testing.T, c *cluster) { requireNoFailedRequest(c, test.inject, test.maxPause) })
		})
	}
}

// Runs the random faults of TestRandomFaults_FailNoRequest with spread reads.
func TestSpreadReads_RandomFaultsFailNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 2, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, withSpreadReads(o), func(t *testing.T, c *cluster) {
			runRandomFaults(c, rand.New(rand.NewPCG(seed, 3)))
		})
	})
}

func TestSpreadReads_SurviveChaos(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 6, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, withSpreadReads(o), func(t *testing.T, c *cluster) { newChaos(c, seed+1000).run() })
	})
}
