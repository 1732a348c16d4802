package simulation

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
	sim := newSimulation(seed, false, nil)
	settings := protocol.DefaultSettings()
	settings.ReplicationFactor = len(names)
	sim.reg, _ = sim.reg.Apply(registry.Command{Init: &registry.Init{Cluster: "c", Settings: settings}})
	sim.faultFree = true
	sim.startMonitors()
	for _, name := range names {
		n := newNode(name)
		sim.nodes = append(sim.nodes, n)
		sim.startProcess(n)
	}
	sim.runUntil(sim.now.Add(1500*time.Millisecond + sim.randDuration(generationInterval)))
	require.Empty(t, sim.healthProblem(), "seed %d", seed)
	return sim
}

// primaryAndStandby returns the nodes of a two-node cluster by role.
func (s *simulation) primaryAndStandby() (primary, standby *node) {
	if s.nodes[0].hasDirectory(s.reg.Maps[0].Primary.UUID) {
		return s.nodes[0], s.nodes[1]
	}
	return s.nodes[1], s.nodes[0]
}

// All machines lose power, and one journal loses its tail. The monitors know only the commits in the registry, so some
// of the lost records are acknowledged writes that nobody has reported. The nodes return in random order.
func TestSimulation_TruncatedJournalAfterPowerLoss(t *testing.T) {
	for seed := range testsize.Choose[uint64](t, 6, 24) {
		sim := newHealthySimulation(t, seed, []string{"a", "b", "c"}[:2+seed%2]...)
		for _, n := range sim.nodes {
			n.process.crash()
			sim.after(sim.randDuration(simReplaceDelay/2), func() { sim.startProcess(n) })
		}
		for i, m := range sim.monitors {
			m.dead = true
			sim.startMonitor(i)
		}
		d := sim.anyNode().dir
		keep := int(sim.check.maxAcked.Seq) - 1 - sim.rng.IntN(3)
		d.records, d.durable, d.restored = d.records[:keep:keep], keep, true

		epoch := sim.reg.Maps[0].Epoch
		sim.recover()
		sim.checkHistory()
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.Greater(t, sim.reg.Maps[0].Epoch, epoch, "seed %d", seed)
	}
}

// All monitors stall for 250 ms in every 400 ms. They must keep a healthy primary, and replace one that has failed.
func TestSimulation_StallingMonitors(t *testing.T) {
	for seed := range testsize.Choose[uint64](t, 2, 8) {
		sim := newHealthySimulation(t, seed, "a", "b")
		before := sim.reg.Maps[0]
		sim.every(400*time.Millisecond, func() bool {
			for _, m := range sim.monitors {
				m.frozenUntil = sim.now.Add(250 * time.Millisecond)
			}
			return true
		})
		sim.runUntil(sim.now.Add(2 * time.Second))
		require.Equal(t, before.Primary, sim.reg.Maps[0].Primary, "seed %d", seed)

		primary := sim.runningProcess(before.Primary.UUID)
		if seed%2 == 0 {
			sim.killProcess(primary.n)
		} else {
			primary.frozenUntil = sim.now.Add(time.Hour)
		}
		sim.runUntil(sim.now.Add(5 * time.Second))
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.NotEqual(t, before.Primary, sim.reg.Maps[0].Primary, "seed %d", seed)
		require.True(t, sim.runningProcess(sim.reg.Maps[0].Primary.UUID).core.Serving(), "seed %d", seed)
	}
}

// A standby is cloned to a new address while the original is partitioned from everything. The clone must be admitted
// without an operator, and the original must not rejoin when the partition heals.
func TestSimulation_StandbyMovesFromUnresponsiveAddress(t *testing.T) {
	for seed := range testsize.Choose[uint64](t, 1, 4) {
		sim := newHealthySimulation(t, seed, "a", "b")
		_, original := sim.primaryAndStandby()
		original.process.frozenUntil = sim.now.Add(simReplaceDelay + 3*time.Second)
		clone := &node{name: original.name, address: sim.newAddress(original), dir: sim.copyDirectory(original.dir)}
		sim.clones = append(sim.clones, clone)
		sim.startProcess(clone)

		sim.runUntil(sim.now.Add(simReplaceDelay - time.Second))
		require.Equal(t, original.address, sim.reg.Nodes[clone.name].Address, "seed %d", seed)
		sim.runUntil(sim.now.Add(5 * time.Second))
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.Equal(t, clone.address, sim.reg.Maps[0].Addresses[clone.dir.uuid], "seed %d", seed)
	}
}

// The registry adds a standby to the in-sync set, but the primary is partitioned before it learns that. The standby takes
// over, so the old primary must not serve reads as if it were still alone. Random faults rarely hit this window.
func TestSimulation_PrimaryMissesAddition(t *testing.T) {
	for seed := range testsize.Choose[uint64](t, 1, 4) {
		sim := newHealthySimulation(t, seed, "a", "b")
		primary, standby := sim.primaryAndStandby()

		sim.killProcess(standby)
		sim.runUntil(sim.now.Add(time.Second))
		require.True(t, primary.process.core.Primary().IsAlone(), "seed %d", seed)

		// Advance one event at a time, so that the partition begins before the monitor's response arrives.
		sim.startProcess(standby)
		deadline := sim.now.Add(simRecoveryTimeout)
		for !sim.reg.Maps[0].IsInSync(standby.dir.uuid) && sim.now.Before(deadline) && sim.check.violation == "" {
			sim.runUntil(sim.queue[0].at)
		}
		sim.isolateNode(primary, time.Hour)

		sim.runUntil(sim.now.Add(2 * time.Second))
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.True(t, standby.process.core.Serving(), "seed %d", seed)
		require.True(t, primary.process.core.Serving(), "seed %d", seed)
		require.False(t, primary.process.core.MapConfig().IsInSync(standby.dir.uuid), "seed %d", seed)
	}
}

// A monitor's promotion is delayed until the primary has removed that standby and acknowledged writes without it.
func TestSimulation_DelayedPromotion(t *testing.T) {
	sim := newHealthySimulation(t, 0, "a", "b")
	primary, standby := sim.primaryAndStandby()
	promote := registry.Promote{Version: sim.reg.Maps[0].Version, Primary: standby.process.self}

	sim.partition(primary.address, standby.address, time.Hour)
	sim.runUntil(sim.now.Add(time.Second))
	require.True(t, primary.process.core.Primary().IsAlone())

	_, applied := sim.apply(registry.Command{Promote: &promote})
	sim.runUntil(sim.now.Add(time.Second))
	require.Empty(t, sim.check.violation)
	require.False(t, applied)
}
