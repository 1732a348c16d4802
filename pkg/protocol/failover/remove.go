package failover

import (
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MayRemove refuses to remove a node if no other healthy replica in sync is heard. The
// registry cannot check that: it does not know which nodes are up. nil means that the
// monitor has no objection.
func (m *Monitor) MayRemove(name string, now time.Time) error {
	n, ok := m.reg.Nodes[name]
	if !ok {
		return nil // Registry.remove refuses an unknown name
	}
	for _, id := range sortedKeys(m.reg.Maps) {
		s := m.facts(id, now)
		if !s.rec.IsInSync(n.UUID) || slices.ContainsFunc(s.rec.InSync, func(u protocol.UUID) bool {
			w := m.byUUID(u)
			return u != n.UUID && w != nil && w.whyUnhealthyOrFull(id, now) == ""
		}) {
			continue
		}
		return problem.Errorf(problem.WouldLoseData, "%s is the only replica of map %s in sync that is well: start another one first", name, m.reg.MapName(id))
	}
	return nil
}
