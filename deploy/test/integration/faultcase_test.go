package integration

import (
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	health "understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
)

// fiveNodes is the cluster of most fault cases: three copies and two spares.
func fiveNodes() clusterOptions { return clusterOptions{nodes: 5, replicas: 3} }

// topologies are the ways in which the standbys may get their records.
var topologies = []struct {
	name string
	set  func(*protocol.Settings)
}{
	{protocol.Star, func(*protocol.Settings) {}},
	{protocol.Chain, func(s *protocol.Settings) { s.Topology = protocol.Chain }},
}

// faultCase is a fault that is injected into a larger cluster under load, and the limits of what it may cost.
type faultCase struct {
	name   string
	inject func(f *faultCluster)
	pause  time.Duration  // bounds the time in which no write is acknowledged
	epoch  protocol.Epoch // at the end; 0: it does not matter
	// rejects is true if inject expects requests to be refused. In all other cases no request may fail.
	rejects bool
}

// faultCluster is the cluster of a fault case, with the roles that its nodes had at the beginning.
type faultCluster struct {
	*cluster
	primary          string
	standbys, spares []string
}

// runFaultCases runs each case on a new cluster. After the fault is undone, the cluster must recover by itself, and
// the ledger must hold. The cases alternate between the topologies. With runsVariable set, each case runs in all of
// them.
func runFaultCases(t *testing.T, o clusterOptions, cases ...faultCase) {
	try := variants(t)
	for n, topology := range topologies {
		o.settings = func(s *protocol.Settings) {
			s.ReplaceAfter = protocol.Duration(5 * time.Second)
			topology.set(s)
		}
		for i, fault := range cases {
			if i%len(topologies) != n && os.Getenv(runsVariable) == "" {
				continue
			}
			try(topology.name+"/"+fault.name, func(t *testing.T) {
				t.Parallel()
				withCluster(t, o, fault.run)
			})
		}
	}
}

func (fc faultCase) run(t *testing.T, c *cluster) {
	c.lanLinks()
	g := c.mapStatus()
	f := &faultCluster{cluster: c, primary: g.Primary, standbys: c.standbys(), spares: g.Spares}
	l := c.startLoad("load", 2)
	time.Sleep(300 * time.Millisecond)
	pause := c.measurePauseWithInterval(paced(5*time.Millisecond), "p", func() {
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
	require.Less(t, pause, fc.pause)
	if !fc.rejects {
		require.Equal(t, c.ledger.total(), c.ledger.acknowledged(), "no request failed")
	}
	if fc.epoch > 0 {
		require.Equal(t, fc.epoch, c.mapStatus().Epoch)
	}
	c.verify()
}

// waitHealthy waits until the status shows nothing that is not as it should be.
func (c *cluster) waitHealthy() {
	c.t.Helper()
	diagnosis := ""
	for began := time.Now(); ; c.awaitNextPoll() {
		diagnosis = health.Diagnose(c.http.cluster(), c.replicationFactor())
		if diagnosis == "" {
			synctest.Wait() // as in settled
			return
		}
		require.Less(c.t, time.Since(began), waitTimeout, diagnosis)
	}
}

// waitInSyncCount waits until exactly so many copies are in sync, with the members as they are.
func (f *faultCluster) waitInSyncCount(n int) {
	f.t.Helper()
	f.eventually("a change of the in-sync set", func() bool { g := f.mapStatus(); return g.Serving && len(g.InSync) == n })
}

// waitMembers waits until all these are members in the place of others.
func (f *faultCluster) waitMembers(names ...string) {
	f.t.Helper()
	f.eventually("spares step in", func() bool {
		members := f.mapStatus().Members
		return !slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(members, name) })
	})
}

// waitNewPrimary waits until another primary than that of the beginning serves.
func (f *faultCluster) waitNewPrimary() {
	f.t.Helper()
	f.eventually("another primary", func() bool { g := f.mapStatus(); return g.Serving && g.Primary != f.primary })
}

// requireNoFailover requires that nobody serves, and that who is waited for is named.
func (f *faultCluster) requireNoFailover(names ...string) {
	f.t.Helper()
	g := f.mapStatus()
	require.False(f.t, g.Serving)
	require.False(f.t, g.Failover.Possible)
	for _, name := range names {
		require.Contains(f.t, g.Failover.Reason, name)
	}
}

// cutFromMonitors cuts a node from all monitors.
func (f *faultCluster) cutFromMonitors(name string) {
	for _, m := range f.monitorNames() {
		f.net.CutBoth(name, m)
	}
}
