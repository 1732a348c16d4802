package protocol_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// newHealthyWorld returns a cluster without random faults, in which all of the named nodes are in sync.
func newHealthyWorld(t *testing.T, seed uint64, names ...string) *world {
	t.Helper()
	w := newWorld(seed, false, nil)
	settings := protocol.DefaultSettings()
	settings.WantCopies = len(names)
	w.reg, _ = w.reg.Apply(registry.Command{Found: &registry.Found{Cluster: "c", Settings: settings}})
	w.calm = true
	w.startMonitors()
	for _, name := range names {
		n := newNode(name)
		w.nodes = append(w.nodes, n)
		w.startProcess(n)
	}
	w.runUntil(w.now.Add(1500*time.Millisecond + w.upTo(stampEvery)))
	require.Empty(t, w.whole(), "seed %d", seed)
	return w
}

// All machines lose power, and one journal loses its tail. The monitors know only the commits in the registry, so some
// of the lost records are acknowledged writes that nobody has reported. The nodes return in random order.
func TestSimulation_TruncatedJournalAfterPowerLoss(t *testing.T) {
	for seed := range testsize.Choose[uint64](6, 24) {
		w := newHealthyWorld(t, seed, []string{"a", "b", "c"}[:2+seed%2]...)
		for _, n := range w.nodes {
			n.process.die()
			w.after(w.upTo(simNameDelay/2), func() { w.startProcess(n) })
		}
		for i, m := range w.monitors {
			m.dead = true
			w.startMonitor(i)
		}
		d := w.anyNode().dir
		keep := int(w.check.top.Seq) - 1 - w.rng.IntN(3)
		d.records, d.durable, d.older = d.records[:keep:keep], keep, true

		epoch := w.reg.Maps[0].Epoch
		w.recover()
		w.judge()
		require.Empty(t, w.check.broken, "seed %d", seed)
		require.Greater(t, w.reg.Maps[0].Epoch, epoch, "seed %d", seed)
	}
}
