package simulation

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// simReplaceDelay is how long a simulated node must be unresponsive before a replacement can take its name.
const simReplaceDelay = 4 * time.Second

// admitReplacements has an operator admit the replacement of each node whose in-sync directory no longer exists.
func (s *simulation) admitReplacements() {
	for _, n := range s.nodes {
		old := s.reg.Nodes[n.name].UUID
		if !s.reg.Maps[0].IsInSync(old) || slices.ContainsFunc(s.machines(), func(m *node) bool { return m.hasDirectory(old) }) {
			continue
		}
		m := s.monitor
		m.event(func() {
			if c, err := m.core.AdmitReplacement(n.name, s.now); err == nil && c.Expected.UUID == old {
				s.tracef("an operator admits %s", c.Node.UUID)
				m.propose(registry.Command{Register: c})
			}
		})
	}
}

// checkDisplaced checks that the leader never automatically reassigns the primary's name to another directory.
func (m *monitorProcess) checkDisplaced(c *registry.Register) {
	if c == nil || m != m.sim.monitor {
		return
	}
	old := m.sim.reg.Nodes[c.Node.Name].UUID
	if old != "" && old == c.Expected.UUID && old != c.Node.UUID && old == m.sim.reg.Maps[0].Primary.UUID {
		m.sim.check.fail(m.sim, "%s displaces the primary %s", c.Node.UUID, old)
	}
}

// In this run an operator admits the replacement of the only in-sync node into a stale registry, and then requests a
// rebuild without force.
func TestSimulation_RebuildAfterReplacementInStaleRegistry(t *testing.T) {
	testsize.FullOnly(t)
	sim := simulate(1798440308788901357, false, []int{7})
	require.Empty(t, sim.check.violation)
}

// An empty node starts under the name of the only in-sync node while that node is unavailable. The original must keep
// its name and resume serving while the other one is still running.
func TestSimulation_ReplacementNodeCannotDisplaceLastReplica(t *testing.T) {
	const downtime = simReplaceDelay + time.Second
	faults := []func(sim *simulation, n *node){
		func(sim *simulation, n *node) { n.process.frozenUntil = sim.now.Add(downtime) },
		func(sim *simulation, n *node) { sim.stop(n, downtime) },
		func(sim *simulation, n *node) {
			for i, m := range sim.monitors {
				sim.partition(n.address, m.name, downtime)
				m.dead = true
				sim.startMonitor(i)
			}
		},
	}
	for seed := range testsize.Choose(t, 3, 12) {
		sim := newSimulation(uint64(seed), false, nil)
		sim.reg, _ = sim.reg.Apply(registry.Command{Init: &registry.Init{Cluster: "c", Settings: protocol.DefaultSettings()}})
		sim.faultFree, sim.nodes = true, []*node{newNode("a")}
		sim.startMonitors()
		old := sim.nodes[0]
		sim.startProcess(old)
		sim.startProxy(sim.seed)
		sim.runUntil(sim.now.Add(2 * time.Second))
		require.Equal(t, []protocol.UUID{old.dir.uuid}, sim.reg.Maps[0].InSync, "seed %d", seed)

		faults[seed%len(faults)](sim, old)
		replacement := &node{name: old.name, address: sim.newAddress(old), dir: &directory{uuid: "twin"}}
		sim.clones = append(sim.clones, replacement)
		sim.after(sim.randDuration(time.Second), func() { sim.startProcess(replacement) })
		sim.runUntil(sim.now.Add(downtime + time.Second))
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.Equal(t, old.process.self, sim.reg.Maps[0].Primary, "seed %d", seed)
		require.Equal(t, old.dir.uuid, sim.reg.Nodes[old.name].UUID, "seed %d", seed)
		require.True(t, old.process.core.Serving(), "seed %d", seed)
	}
}

// A clone takes the name while the last in-sync replica moves, so the monitors mistake the original for the clone. They
// cannot tell which has the latest writes, and reject the move until they are restarted.
func TestSimulation_RecoversOriginalMistakenForClone(t *testing.T) {
	require.Empty(t, simulate(1798513170764995187, false, nil).check.violation)
}

// A clone takes a standby's name and is then retired. The original, no longer in sync, stays rejected until it is admitted.
func TestSimulation_AdmitsStandbyMistakenForClone(t *testing.T) {
	require.Empty(t, simulate(1798527549003919300, false, nil).check.violation)
}

// A wiped node keeps a stale registry from being rebuilt without force, and then the primary loses its standby.
func TestSimulation_FailsOverAfterForcedRebuild(t *testing.T) {
	testsize.FullOnly(t)
	sim := simulate(1798513918111929007, false, nil)
	require.Empty(t, sim.check.violation)
	require.True(t, sim.loss.force)
	require.Positive(t, sim.check.degradedFailovers)
}
