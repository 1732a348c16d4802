package protocol_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// simNameDelay is how long a simulated node must be unresponsive before a replacement can take its name.
const simNameDelay = 4 * time.Second

// admitReplacements has an operator admit the replacement of each node whose in-sync directory no longer exists.
func (s *simulation) admitReplacements() {
	for _, n := range s.nodes {
		old := s.reg.Nodes[n.name].UUID
		if !s.reg.Maps[0].IsInSync(old) || slices.ContainsFunc(s.machines(), func(m *node) bool { return m.is(old) }) {
			continue
		}
		m := s.monitor
		m.event(func() {
			if c, err := m.core.AdmitReplacement(n.name, s.now); err == nil && c.DecidedOn.UUID == old {
				s.tracef("an operator admits %s", c.Node.UUID)
				m.propose(registry.Command{Register: c})
			}
		})
	}
}

// checkDisplaced checks that the leader never automatically reassigns the primary's name to another directory.
func (m *monitorProcess) checkDisplaced(c *registry.Register) {
	if c == nil || m != m.w.monitor {
		return
	}
	old := m.w.reg.Nodes[c.Node.Name].UUID
	if old != "" && old == c.DecidedOn.UUID && old != c.Node.UUID && old == m.w.reg.Maps[0].Primary.UUID {
		m.w.check.fail(m.w, "%s displaces the primary %s", c.Node.UUID, old)
	}
}

// An empty node starts under the name of the only in-sync node while that node is unavailable. The original must keep
// its name and resume serving while the other one is still running.
func TestSimulation_ReplacementNodeCannotDisplaceLastReplica(t *testing.T) {
	const away = simNameDelay + time.Second
	faults := []func(w *simulation, n *node){
		func(w *simulation, n *node) { n.process.frozen = w.now.Add(away) },
		func(w *simulation, n *node) { w.stop(n, away) },
		func(w *simulation, n *node) {
			for i, m := range w.monitors {
				w.cut(n.address, m.name, away)
				m.dead = true
				w.startMonitor(i)
			}
		},
	}
	for seed := range testsize.Choose(3, 12) {
		w := newSimulation(uint64(seed), false, nil)
		w.reg, _ = w.reg.Apply(registry.Command{Found: &registry.Found{Cluster: "c", Settings: protocol.DefaultSettings()}})
		w.faultFree, w.nodes = true, []*node{newNode("a")}
		w.startMonitors()
		old := w.nodes[0]
		w.startProcess(old)
		w.startProxy(w.seed)
		w.runUntil(w.now.Add(2 * time.Second))
		require.Equal(t, []protocol.UUID{old.dir.uuid}, w.reg.Maps[0].InSync, "seed %d", seed)

		faults[seed%len(faults)](w, old)
		twin := &node{name: old.name, address: w.newAddress(old), dir: &directory{uuid: "twin"}}
		w.clones = append(w.clones, twin)
		w.after(w.upTo(time.Second), func() { w.startProcess(twin) })
		w.runUntil(w.now.Add(away + time.Second))
		require.Empty(t, w.check.violation, "seed %d", seed)
		require.Equal(t, old.process.me, w.reg.Maps[0].Primary, "seed %d", seed)
		require.Equal(t, old.dir.uuid, w.reg.Nodes[old.name].UUID, "seed %d", seed)
		require.True(t, old.process.core.Serving(), "seed %d", seed)
	}
}
