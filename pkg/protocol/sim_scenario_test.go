package protocol_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// newHealthySimulation returns a fault-free cluster in which all of the named nodes are in sync.
func newHealthySimulation(t *testing.T, seed uint64, names ...string) *simulation {
	t.Helper()
	w := newSimulation(seed, false, nil)
	settings := protocol.DefaultSettings()
	settings.ReplicationFactor = len(names)
	w.reg, _ = w.reg.Apply(registry.Command{Found: &registry.Found{Cluster: "c", Settings: settings}})
	w.faultFree = true
	w.startMonitors()
	for _, name := range names {
		n := newNode(name)
		w.nodes = append(w.nodes, n)
		w.startProcess(n)
	}
	w.runUntil(w.now.Add(1500*time.Millisecond + w.upTo(generationInterval)))
	require.Empty(t, w.healthProblem(), "seed %d", seed)
	return w
}

// All machines lose power, and one journal loses its tail. The monitors know only the commits in the registry, so some
// of the lost records are acknowledged writes that nobody has reported. The nodes return in random order.
func TestSimulation_TruncatedJournalAfterPowerLoss(t *testing.T) {
	for seed := range testsize.Choose[uint64](6, 24) {
		w := newHealthySimulation(t, seed, []string{"a", "b", "c"}[:2+seed%2]...)
		for _, n := range w.nodes {
			n.process.die()
			w.after(w.upTo(simNameDelay/2), func() { w.startProcess(n) })
		}
		for i, m := range w.monitors {
			m.dead = true
			w.startMonitor(i)
		}
		d := w.anyNode().dir
		keep := int(w.check.maxAcked.Seq) - 1 - w.rng.IntN(3)
		d.records, d.durable, d.restored = d.records[:keep:keep], keep, true

		epoch := w.reg.Maps[0].Epoch
		w.recover()
		w.checkHistory()
		require.Empty(t, w.check.violation, "seed %d", seed)
		require.Greater(t, w.reg.Maps[0].Epoch, epoch, "seed %d", seed)
	}
}

// All monitors stall for 250 ms in every 400 ms. They must keep a healthy primary, and replace one that has failed.
func TestSimulation_StallingMonitors(t *testing.T) {
	for seed := range testsize.Choose[uint64](2, 8) {
		w := newHealthySimulation(t, seed, "a", "b")
		before := w.reg.Maps[0]
		w.every(400*time.Millisecond, func() bool {
			for _, m := range w.monitors {
				m.frozen = w.now.Add(250 * time.Millisecond)
			}
			return true
		})
		w.runUntil(w.now.Add(2 * time.Second))
		require.Equal(t, before.Primary, w.reg.Maps[0].Primary, "seed %d", seed)

		primary := w.running(before.Primary.UUID)
		if seed%2 == 0 {
			w.endProcess(primary.n)
		} else {
			primary.frozen = w.now.Add(time.Hour)
		}
		w.runUntil(w.now.Add(5 * time.Second))
		require.Empty(t, w.check.violation, "seed %d", seed)
		require.NotEqual(t, before.Primary, w.reg.Maps[0].Primary, "seed %d", seed)
		require.True(t, w.running(w.reg.Maps[0].Primary.UUID).core.Serving(), "seed %d", seed)
	}
}

// A standby is cloned to a new address while the original is partitioned from everything. The clone must be admitted
// without an operator, and the original must not rejoin when the partition heals.
func TestSimulation_StandbyMovesFromUnresponsiveAddress(t *testing.T) {
	for seed := range testsize.Choose[uint64](1, 4) {
		w := newHealthySimulation(t, seed, "a", "b")
		original := w.nodes[0]
		if original.is(w.reg.Maps[0].Primary.UUID) {
			original = w.nodes[1]
		}
		original.process.frozen = w.now.Add(simNameDelay + 3*time.Second)
		clone := &node{name: original.name, address: w.newAddress(original), dir: w.cloneOf(original.dir)}
		w.clones = append(w.clones, clone)
		w.startProcess(clone)

		w.runUntil(w.now.Add(simNameDelay - time.Second))
		require.Equal(t, original.address, w.reg.Nodes[clone.name].Address, "seed %d", seed)
		w.runUntil(w.now.Add(5 * time.Second))
		require.Empty(t, w.check.violation, "seed %d", seed)
		require.Equal(t, clone.address, w.reg.Maps[0].Addresses[clone.dir.uuid], "seed %d", seed)
	}
}
