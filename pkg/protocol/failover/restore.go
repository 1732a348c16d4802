package failover

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// CheckCurrent refuses a backup or a restore while the registry may lack maps or users.
func (m *Monitor) CheckCurrent(now time.Time) error {
	if err := m.whyNoOrder(now); err != nil {
		return err
	}
	s := m.facts(protocol.DefaultMap, now)
	switch why := s.whyBehind(); {
	case why != "":
		return problem.Errorf(problem.RegistryBehind, "%s", why)
	case s.rec.Epoch == 0:
		return problem.Errorf(problem.NoPrimary, "the cluster has no primary yet: see client -status")
	}
	return nil
}

// RaiseEpoch returns the command that prepares a map for a restore. It is like a promotion of the
// present primary, so that must serve, and no node may know more than the registry.
func (m *Monitor) RaiseEpoch(name, by string, least protocol.Epoch, now time.Time) (*registry.RaiseEpoch, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	r, err := m.reg.MapNamed(name)
	if err != nil {
		return nil, err
	}
	if s := m.facts(r.Map, now); !s.isSettled() || s.g.plan != nil || s.outcomeAwaited() {
		return nil, problem.Errorf(problem.NoPrimary, "map %s has no primary now, or is changing it: see client -status", name)
	}
	return &registry.RaiseEpoch{Map: r.Map, Version: r.Version, Epoch: least, By: by}, nil
}
