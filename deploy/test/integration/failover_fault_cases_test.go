package integration

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// fiveNodes returns the layout used by most fault cases: three replicas and two spares.
func fiveNodes() clusterOptions { return clusterOptions{nodes: 5, replicas: 3} }

// topologies lists the replication topologies.
var topologies = []struct {
	name string
	set  func(*protocol.Settings)
}{
	{protocol.Star, func(*protocol.Settings) {}},
	{protocol.Chain, func(s *protocol.Settings) { s.Topology = protocol.Chain }},
}

// faultCase is a fault injected into a larger cluster under load, with bounds on its impact.
type faultCase struct {
	name     string
	inject   func(f *faultCluster)
	maxPause time.Duration  // maximum time without an acknowledged write
	epoch    protocol.Epoch // expected final epoch; 0 means any
	// allowRejections is set if inject expects rejected requests. Otherwise no request may fail.
	allowRejections bool
}

// faultCluster is a fault case's cluster and the initial roles of its nodes.
type faultCluster struct {
	*cluster
	primary          string
	standbys, spares []string
}

// runFaultCases runs each case on a new cluster. Once the fault is healed, the cluster must recover automatically and
// match the ledger. Cases alternate between the topologies, unless runsVariable is set, in which case each runs in all
// of them.
func runFaultCases(t *testing.T, o clusterOptions, cases ...faultCase) {
	run := sampledRunner(t)
	for n, topology := range topologies {
		o.settings = func(s *protocol.Settings) {
			s.ReplaceAfter = protocol.Duration(5 * time.Second)
			topology.set(s)
		}
		for i, fault := range cases {
			if i%len(topologies) != n && os.Getenv(runsVariable) == "" {
				continue
			}
			run(topology.name+"/"+fault.name, func(t *testing.T) {
				t.Parallel()
				withCluster(t, o, fault.run)
			})
		}
	}
}

func (fc faultCase) run(t *testing.T, c *cluster) {
	c.setLANLatency()
	m := c.mapStatus()
	f := &faultCluster{cluster: c, primary: m.Primary, standbys: c.standbys(), spares: m.Spares}
	l := c.startLoad("load", 2)
	time.Sleep(300 * time.Millisecond)
	pause := c.measurePauseWithInterval(scaledInterval(5*time.Millisecond), "p", func() {
		fc.inject(f)
		time.Sleep(time.Second)
	})
	c.heal()
	for _, n := range c.nodes {
		n.disk.Heal("journal prepare")
	}
	c.waitHealthy()
	l.stop()
	t.Logf("pause %s", pause)
	require.Less(t, pause, fc.maxPause)
	if !fc.allowRejections {
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "all requests should succeed")
	}
	if fc.epoch > 0 {
		require.Equal(t, fc.epoch, c.mapStatus().Epoch)
	}
	c.verify()
}

// waitInSyncCount waits until exactly n replicas are in sync, regardless of membership.
func (f *faultCluster) waitInSyncCount(n int) {
	f.t.Helper()
	f.eventually("the in-sync set changes", func() bool { m := f.mapStatus(); return m.Serving && len(m.InSync) == n })
}

// waitMembers waits until all named nodes have become members.
func (f *faultCluster) waitMembers(names ...string) {
	f.t.Helper()
	f.eventually("spares become members", func() bool {
		members := f.mapStatus().Members
		return !slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(members, name) })
	})
}

// waitNewPrimary waits until a node other than the initial primary is serving.
func (f *faultCluster) waitNewPrimary() {
	f.t.Helper()
	f.eventually("a new primary", func() bool { m := f.mapStatus(); return m.Serving && m.Primary != f.primary })
}

// requireNoFailover asserts that the map has no serving primary, and that the status names the nodes it is waiting for.
func (f *faultCluster) requireNoFailover(names ...string) {
	f.t.Helper()
	m := f.mapStatus()
	require.False(f.t, m.Serving)
	require.False(f.t, m.Failover.Possible)
	for _, name := range names {
		require.Contains(f.t, m.Failover.Reason.Error(), name)
	}
}

// partitionFromMonitors partitions a node from all monitors.
func (f *faultCluster) partitionFromMonitors(name string) {
	for _, m := range f.monitorNames() {
		f.net.CutBoth(name, m)
	}
}
