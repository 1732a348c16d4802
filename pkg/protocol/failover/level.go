package failover

import (
	"time"

	"understudy.example/pkg/protocol"
)

// levelWait decides when the feature level rises without an operator's order.
//
// Once the level has risen, the previous version cannot run in the cluster. So after an upgrade the leader waits until
// all monitors and nodes have known the new level for LevelDelay. Two clusters have no upgrade to take back, and do not
// wait: a new one, and a rebuilt one whose nodes have used the level.
//
// The wait must never be too short. A stored date would make it so if a clock is set forward, or if the next leader's
// clock is ahead. So the leader adds up the time in which it runs, and stores the sum with each stamp: see
// Registry.WaitedForLevel. The next leader goes on from the stored sum. A restart thus loses up to one
// GenerationInterval, and gains nothing.
//
// The sum returns to 0 when an older program is seen. It stands still while a monitor does not answer, because that
// monitor's program is not known. See "Feature levels" in ../DESIGN.md.
type levelWait struct {
	// See SetMonitorLevel.
	monitors   protocol.FeatureLevel
	allRespond bool

	waited   time.Duration         // the sum; only the leader's is up to date
	at       protocol.FeatureLevel // the cluster's level during that time
	rebuilt  protocol.Epoch        // the registry's last adoption; after another one, an unused registry is not a new cluster
	counting bool                  // the sum grows
	raisedAt time.Time             // when EffectRaiseLevel was last emitted
}

// SetMonitorLevel sets the highest feature level that all answering monitors know, and whether all monitors answer.
// The caller must call it before this monitor leads.
func (m *Monitor) SetMonitorLevel(level protocol.FeatureLevel, allRespond bool) {
	if l := &m.level; level != l.monitors || allRespond != l.allRespond {
		l.monitors, l.allRespond = level, allRespond
		m.tickDue = true
	}
}

// LevelDelay returns how much longer all monitors and nodes must know a higher feature level until it rises by itself.
// It returns 0 if they know none, or if the cluster does not wait.
func (m *Monitor) LevelDelay() time.Duration {
	if m.reg.NextLevel(m.level.monitors) == m.reg.FeatureLevel || m.UsedLevel() > m.reg.FeatureLevel {
		return 0
	}
	return max(0, m.cfg.LevelDelay-m.reg.WaitedForLevel())
}

// UsedLevel returns the highest feature level that the cluster has used, so that each node must know it. It is above
// the registry's level if a registered node has seen a higher one, under a registry that was lost.
func (m *Monitor) UsedLevel() protocol.FeatureLevel {
	level := m.reg.FeatureLevel
	for _, w := range m.registered {
		level = max(level, w.report.Level)
	}
	return level
}

// count adds the time since the monitor's last event. Events follow each other within SuspensionTimeout, so the rest
// of a longer gap is a suspension or a jump of the clock.
func (l *levelWait) count(gap, suspensionTimeout time.Duration) {
	if l.counting {
		l.waited += min(max(gap, 0), suspensionTimeout)
	}
}

// runLevelWait updates the sum, and raises the level if that is due. It follows each application of the rules.
func (m *Monitor) runLevelWait(now time.Time) {
	l, reg := &m.level, &m.reg
	l.counting = false
	if !m.leader {
		return
	}
	if reg.Generations.Latest().ID != m.cfg.Generation || l.at != reg.FeatureLevel || l.rebuilt != reg.Rebuilt {
		l.waited, l.at, l.rebuilt = reg.WaitedForLevel(), reg.FeatureLevel, reg.Rebuilt
	}
	switch next := reg.CommonLevel(l.monitors); {
	case next == reg.FeatureLevel:
		l.waited = 0
	case !l.allRespond:
	case !reg.InUse():
		l.waited = m.cfg.LevelDelay // The level rises with the first primary.
	case l.waited >= m.cfg.LevelDelay:
		m.raiseLevel(next, now)
	case m.UsedLevel() > reg.FeatureLevel:
		m.raiseLevel(min(next, m.UsedLevel()), now)
	default:
		l.counting = true
	}
}

// raiseLevel asks the caller to raise the level, at most once per ProposalTimeout.
func (m *Monitor) raiseLevel(to protocol.FeatureLevel, now time.Time) {
	if now.Sub(m.level.raisedAt) >= m.cfg.ProposalTimeout {
		m.level.raisedAt = now
		m.emit(Effect{Kind: EffectRaiseLevel, FeatureLevel: to})
	}
}

// hasLevelWaitReset reports whether the registry still has the sum from before an older program was seen. A stamp must
// then replace it immediately, or the next leader could continue from it.
func (m *Monitor) hasLevelWaitReset() bool { return m.level.waited < m.reg.WaitedForLevel() }
