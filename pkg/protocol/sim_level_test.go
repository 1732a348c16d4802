package protocol_test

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
	olderAt time.Time // the last generation change while an old binary was running
	raised  bool      // some registry of this cluster has reached level 1
}

// The feature level must never rise early under random faults, and must rise once the faults stop.
func TestSimulation_RollingUpgrade(t *testing.T) {
	for seed := range testsize.Choose[uint64](3, 30) {
		w := newSimulation(seed, false, nil)
		w.upgrade = &upgrade{olderAt: w.start}
		w.run()
		require.Empty(t, w.check.violation, "seed %d", seed)
		if w.isLost() || w.awaitsRebuild() {
			continue
		}
		for _, m := range w.monitors {
			m.level = 1
		}
		for _, n := range w.machines() {
			if p := n.process; p != nil && !p.dead && p.level == 0 {
				w.stop(n, time.Millisecond)
			}
		}
		for end := w.now.Add(simHealing); w.reg.FeatureLevel == 0 && w.now.Before(end); {
			w.runUntil(w.now.Add(generationInterval))
		}
		require.Empty(t, w.check.violation, "seed %d", seed)
		require.EqualValues(t, 1, w.reg.FeatureLevel, "seed %d", seed)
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
func (m *monitorProcess) monitorLevel() (level protocol.FeatureLevel, allRespond bool) {
	level, allRespond = m.level, true
	for _, other := range m.w.monitors {
		if other != nil && other.isHealthy() {
			level = min(level, other.level)
		} else {
			allRespond = false
		}
	}
	return level, allRespond
}

func (m *monitorProcess) noteLevels() {
	if m.w.upgrade != nil {
		m.core.SetMonitorLevel(m.monitorLevel())
	}
}

// asItsVersion returns c as the monitor's binary would propose it. The old binary does not track the level delay.
func (m *monitorProcess) asItsVersion(c registry.Command) registry.Command {
	if m.w.upgrade == nil || c.Observe == nil || m.level > 0 {
		return c
	}
	committed := maps.Clone(c.Observe.Committed)
	delete(committed, protocol.NoMapID)
	c.Observe = &registry.Observe{Committed: committed, Generation: c.Observe.Generation}
	return c
}

func (m *monitorProcess) raiseLevel(to protocol.FeatureLevel) {
	if level, allRespond := m.monitorLevel(); allRespond && level >= to && m == m.w.monitor {
		m.w.apply(registry.Command{RaiseLevel: to})
	}
}

// checkLevel checks the level delay. It is called for every command that the registry accepts.
func (s *simulation) checkLevel(c registry.Command) {
	u := s.upgrade
	if u == nil || u.raised {
		return
	}
	if level, _ := s.monitor.monitorLevel(); c.Observe != nil && s.reg.CommonLevel(level) == 0 {
		u.olderAt = s.now
	}
	if c.RaiseLevel == 0 {
		return
	}
	u.raised = true
	if waited := s.now.Sub(u.olderAt); waited < simLevelDelay {
		s.check.fail(s, "the level rises %s after an older binary was seen", waited)
	}
}
