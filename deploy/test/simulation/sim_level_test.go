package simulation

import (
	"maps"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// simLevelDelay replaces the default of seven days.
const simLevelDelay = 2 * time.Second

// upgrade is the state of a rolling upgrade from feature level 0. Processes are upgraded when they restart, and some
// are rolled back.
type upgrade struct {
	oldVersionSeenAt time.Time // the last generation change while an old binary was running
	raised           bool      // some registry of this cluster has reached level 1
}

// The feature level must never rise early under random faults, and must rise once the faults stop.
func TestSimulation_RollingUpgrade(t *testing.T) {
	for seed := range testsize.Choose[uint64](1, 30) {
		sim := newSimulation(seed, false, nil)
		sim.upgrade = &upgrade{oldVersionSeenAt: sim.start}
		sim.run()
		require.Empty(t, sim.check.violation, "seed %d", seed)
		if sim.isLost() || sim.needsRebuild() {
			continue
		}
		for _, m := range sim.monitors {
			m.level = 1
		}
		for _, n := range sim.machines() {
			if p := n.process; p != nil && !p.dead && p.level == 0 {
				sim.stop(n, time.Millisecond)
			}
		}
		for end := sim.now.Add(simRecoveryTimeout); sim.reg.FeatureLevel == 0 && sim.now.Before(end); {
			sim.runUntil(sim.now.Add(generationInterval))
		}
		require.Empty(t, sim.check.violation, "seed %d", seed)
		require.EqualValues(t, 1, sim.reg.FeatureLevel, "seed %d", seed)
	}
}

// installedLevel returns the feature level supported by a process that starts now.
func (s *simulation) installedLevel() protocol.FeatureLevel {
	switch {
	case s.upgrade == nil:
		return 0
	case s.upgrade.raised:
		return 1
	case !s.reg.InUse() || s.chance(8):
		return 0
	}
	return 1
}

// monitorLevel returns the lowest level supported by the responsive monitors, and whether all of them respond.
func (m *monitorProcess) monitorLevel() (level protocol.FeatureLevel, allResponding bool) {
	level, allResponding = m.level, true
	for _, other := range m.sim.monitors {
		if other != nil && other.isHealthy() {
			level = min(level, other.level)
		} else {
			allResponding = false
		}
	}
	return level, allResponding
}

func (m *monitorProcess) updateMonitorLevel() {
	if m.sim.upgrade != nil {
		m.core.SetMonitorLevel(m.monitorLevel())
	}
}

// downgradeCommand returns c as the monitor's binary would propose it. The old binary does not track the level delay.
func (m *monitorProcess) downgradeCommand(c registry.Command) registry.Command {
	if m.sim.upgrade == nil || c.AdvanceGeneration == nil || m.level > 0 {
		return c
	}
	committed := maps.Clone(c.AdvanceGeneration.Committed)
	delete(committed, protocol.NoMapID)
	c.AdvanceGeneration = &registry.AdvanceGeneration{Committed: committed, Generation: c.AdvanceGeneration.Generation}
	return c
}

func (m *monitorProcess) raiseLevel(to protocol.FeatureLevel) {
	if level, allResponding := m.monitorLevel(); allResponding && level >= to && m == m.sim.monitor {
		m.sim.apply(registry.Command{RaiseLevel: to})
	}
}

// checkLevel checks the level delay. It is called for every command that the registry accepts.
func (s *simulation) checkLevel(c registry.Command) {
	u := s.upgrade
	if u == nil || u.raised {
		return
	}
	if level, _ := s.monitor.monitorLevel(); c.AdvanceGeneration != nil && s.reg.CommonLevel(level) == 0 {
		u.oldVersionSeenAt = s.now
	}
	if c.RaiseLevel == 0 {
		return
	}
	u.raised = true
	if elapsed := s.now.Sub(u.oldVersionSeenAt); elapsed < simLevelDelay {
		s.check.fail(s, "the level rises %s after an older binary was seen", elapsed)
	}
}
