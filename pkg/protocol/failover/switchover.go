package failover

import (
	"fmt"

	"understudy.example/pkg/protocol/registry"
)

// neededSwitchover returns the switchover that a healthy primary needs, and to which
// standby. If no standby can take over, waits says why. All are zero if none is needed.
func (s *facts) neededSwitchover() (p plan, to *watchedNode, waits string) {
	if !s.isSettled() {
		return plan{}, nil, ""
	}
	p.kind = registry.KindSwitchover
	switch w := s.primary; {
	case w.report.Stopping:
		p.cause, p.reason = causeStopping, w.name+" is stopping"
	case w.entry.Maintenance:
		p.cause, p.reason = causeMaintenance, w.name+" is in maintenance"
	case !s.rec.IsMember(w.entry.UUID) && w.entry.Follower:
		p.cause, p.reason = causeLeaving, w.name+" is a follower"
	case !s.rec.IsMember(w.entry.UUID):
		p.cause, p.reason = causeLeaving, w.name+" is not a member any more"
	default:
		return plan{}, nil, ""
	}
	if to, waits = s.switchoverTarget(); to == nil {
		waits = fmt.Sprintf("%s, and no standby can take over: %s", p.reason, waits)
	}
	return p, to, waits
}

// whySwitchoverWaits returns what a needed switchover waits for, or "".
func (s *facts) whySwitchoverWaits() string {
	_, _, waits := s.neededSwitchover()
	return waits
}

func (s *decision) switchOver() {
	p, to, _ := s.neededSwitchover()
	s.begin(p, to)
}

// logWait logs why a primary that should be replaced stays, once for each key.
func (s *decision) logWait(level LogLevel, key, text, why string) {
	s.g.refusal = ""
	if s.g.waitLogged != key {
		s.g.waitLogged = key
		s.m.emit(Effect{Kind: EffectLog, Level: level, Map: s.id, Node: s.primary.name, Text: text, Detail: why})
	}
}

// stoppingStandby returns a standby in sync that is stopping and not marked as leaving
// yet, or nil.
func (s *facts) stoppingStandby() *watchedNode {
	for _, u := range s.rec.InSync {
		w := s.byUUID(u)
		if w != nil && w.report.Stopping && u != s.rec.Primary.UUID && !s.rec.IsLeaving(u) {
			return w
		}
	}
	return nil
}

func (s *decision) markStopping() {
	e := s.stoppingStandby().entry
	s.propose(registry.Command{Leave: &registry.Leave{Node: e.Name, UUID: e.UUID, Boot: e.Boot}})
}
