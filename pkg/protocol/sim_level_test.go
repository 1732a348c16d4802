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

// simLevelDelay stands for the seven days.
const simLevelDelay = 2 * time.Second

// upgrade is the state of a simulated cluster that begins at level 0. Its processes get the new version when they
// restart, and some get the old one again.
type upgrade struct {
	olderAt time.Time // when the registry was last stamped while an older program ran
	raised  bool      // some registry of this cluster has had level 1
}

// TestSimulation_RollingUpgrade requires that the level never rises early in clusters with random faults, and that it does
// rise once the faults end.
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

// installedLevel returns the level of a process that starts now.
func (w *simulation) installedLevel() protocol.FeatureLevel {
	switch {
	case w.upgrade == nil:
		return 0
	case w.upgrade.raised:
		return 1
	case !w.reg.InUse() || w.chance(8):
		return 0
	}
	return 1
}

// monitorLevel returns the level that the answering monitors know, and whether all answer.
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

// asItsVersion returns a command as the monitor's version proposes it. The old version knows nothing of the wait.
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

// checkLevel follows each command that the registry accepts.
func (w *simulation) checkLevel(c registry.Command) {
	u := w.upgrade
	if u == nil || u.raised {
		return
	}
	if level, _ := w.monitor.monitorLevel(); c.Observe != nil && w.reg.CommonLevel(level) == 0 {
		u.olderAt = w.now
	}
	if c.RaiseLevel == 0 {
		return
	}
	u.raised = true
	if waited := w.now.Sub(u.olderAt); waited < simLevelDelay {
		w.check.fail(w, "the level rises %s after an older program was seen", waited)
	}
}
