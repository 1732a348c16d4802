package failover

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// CreateMap checks an operator's order for a new map. It returns the command that creates
// it on the nodes that are well, or a refusal. id is a random number.
func (m *Monitor) CreateMap(name, by string, id protocol.MapID, now time.Time) (*registry.CreateMap, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	if err := protocol.CheckName("map", name); err != nil {
		return nil, err
	}
	if _, there := m.refused.withData(now); name == protocol.DefaultMapName && m.reg.Held != nil && !there {
		return &registry.CreateMap{Map: protocol.DefaultMap, Name: name, By: by}, nil
	}
	if _, err := m.reg.MapNamed(name); err == nil {
		return nil, problem.Errorf(problem.StaleVersion, "there is a map %s already", name)
	}
	for id, l := range m.upkeep.lost {
		if l.name == name {
			return nil, problem.Errorf(problem.RegistryBehind, "%s", l.detail(id))
		}
	}
	c := &registry.CreateMap{Map: id, Name: name, By: by}
	for _, w := range m.facts(id, now).spares() {
		c.Nodes = append(c.Nodes, w.boot())
	}
	if len(c.Nodes) == 0 {
		return nil, problem.Errorf(problem.TooFewCopies, "no node can hold map %s now: start one, and try again", name)
	}
	return c, nil
}

// DropMap checks an operator's order to delete a map. It is refused while the map has no
// primary and the old one may still answer clients, unless the operator has stopped it
// (stopped): that one would go on acknowledging writes.
func (m *Monitor) DropMap(name, by string, stopped bool, now time.Time) (*registry.DropMap, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	r, err := m.reg.MapNamed(name)
	if err != nil {
		return nil, err
	}
	s := m.facts(r.Map, now)
	switch why := s.whyOldMayAnswer(stopped); {
	case r.Epoch == 0 || s.cause == "":
	case s.candidate != nil && !m.reg.Settings.Paused:
		return nil, problem.Errorf(problem.NoPrimary, "%s is about to take over map %s: ask again in a moment", s.candidate.name, name)
	case why != "":
		return nil, problem.Errorf(problem.WouldLoseData, "%s", why)
	}
	return &registry.DropMap{Map: r.Map, Name: name, By: by}, nil
}

// whyNoOrder returns why this monitor can take no order now, or nil.
func (c *cluster) whyNoOrder(now time.Time) error {
	switch {
	case !c.leader || c.reg.Cluster == "":
		return problem.Errorf(problem.NoLeader, "this monitor does not lead: ask the leader")
	case c.Learning(now):
		return problem.Errorf(problem.NoLeader, "%s", c.whyLearning)
	}
	return nil
}

// Holds reports whether a replica has a copy of a map, by its node's last report.
func (c *cluster) Holds(id protocol.MapID, u protocol.UUID) bool {
	w := c.byUUID(u)
	return w != nil && w.report.Holds(id)
}
