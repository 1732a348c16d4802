package failover

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
)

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
	*framework.Cluster
	primary          string
	standbys, spares []string
}

// runFaultCases runs each case on a new cluster. Once the fault is healed, the cluster must recover automatically and
// match the ledger. Cases alternate between the topologies, unless RunsVariable is set, in which case each runs in all
// of them.
func runFaultCases(t *testing.T, o framework.Options, cases ...faultCase) {
	run := framework.SampledRunner(t)
	for n, topology := range topologies {
		o.Settings = func(s *protocol.Settings) {
			s.ReplaceAfter = protocol.Duration(5 * time.Second)
			topology.set(s)
		}
		for i, fault := range cases {
			if i%len(topologies) != n && os.Getenv(framework.RunsVariable) == "" {
				continue
			}
			run(topology.name+"/"+fault.name, func(t *testing.T) {
				t.Parallel()
				framework.WithCluster(t, o, fault.run)
			})
		}
	}
}

func (fc faultCase) run(t *testing.T, c *framework.Cluster) {
	c.Network.SetLANLatency()
	m := c.MapStatus()
	f := &faultCluster{Cluster: c, primary: m.Primary, standbys: c.Standbys(), spares: m.Spares}
	l := c.Clients.StartLoad("load", 2)
	time.Sleep(300 * time.Millisecond)
	pause := c.Clients.MeasurePauseWithInterval(framework.ScaledInterval(t, 5*time.Millisecond), "p", func() {
		fc.inject(f)
		time.Sleep(time.Second)
	})
	c.Network.Heal()
	for _, n := range c.Nodes.ByName {
		n.Disk.Heal("journal prepare")
	}
	c.WaitHealthy()
	l.Stop()
	t.Logf("pause %s", pause)
	require.Less(t, pause, fc.maxPause)
	if !fc.allowRejections {
		require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged(), "all requests should succeed")
	}
	if fc.epoch > 0 {
		require.Equal(t, fc.epoch, c.MapStatus().Epoch)
	}
	c.Verify()
}

// waitInSyncCount waits until exactly n replicas are in sync, regardless of membership.
func (f *faultCluster) waitInSyncCount(n int) {
	f.T.Helper()
	f.Eventually("the in-sync set changes", func() bool { m := f.MapStatus(); return m.Serving && len(m.InSync) == n })
}

// waitMembers waits until all named nodes have become members.
func (f *faultCluster) waitMembers(names ...string) {
	f.T.Helper()
	f.Eventually("spares become members", func() bool {
		members := f.MapStatus().Members
		return !slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(members, name) })
	})
}

// waitNewPrimary waits until a node other than the initial primary is serving.
func (f *faultCluster) waitNewPrimary() {
	f.T.Helper()
	f.Eventually("a new primary", func() bool { m := f.MapStatus(); return m.Serving && m.Primary != f.primary })
}

// requireNoFailover asserts that the map has no serving primary, and that the status names the nodes it is waiting for.
func (f *faultCluster) requireNoFailover(names ...string) {
	f.T.Helper()
	m := f.MapStatus()
	require.False(f.T, m.Serving)
	require.False(f.T, m.Failover.Possible)
	for _, name := range names {
		require.Contains(f.T, m.Failover.Reason.Error(), name)
	}
}

// partitionFromMonitors partitions a node from all monitors.
func (f *faultCluster) partitionFromMonitors(name string) {
	for _, m := range f.Monitors.Names() {
		f.Net.CutBoth(name, m)
	}
}
