package failover

import (
	"cmp"
	"slices"
	"strings"

	"understudy.example/pkg/protocol/registry"
)

// firstMembers returns the nodes that become the members of a map without any. It is
// empty until enough were heard, or BirthWait is over.
func (s *facts) firstMembers() []*watchedNode {
	if len(s.rec.Members) > 0 {
		return nil
	}
	nodes, want := s.heardNodes(), s.reg.Settings.WantCopies
	if len(nodes) < want && s.now.Sub(s.firstHeard) < s.cfg.BirthWait {
		return nil
	}
	slices.SortStableFunc(nodes, s.byLoad)
	return nodes[:min(len(nodes), want)]
}

func (s *decision) setFirstMembers() {
	var names []string
	nodes := s.firstMembers()
	for _, w := range nodes {
		names = append(names, w.name)
	}
	s.propose(registry.Command{SetMembers: s.addMembers("", "born with "+strings.Join(names, ", "), nodes...)})
}

func (s *decision) promoteFirst() {
	able := slices.DeleteFunc(s.heardNodes(), func(w *watchedNode) bool {
		return !s.rec.IsMember(w.entry.UUID) || w.report.Map(s.id).IsCorrupt()
	})
	if len(able) > 0 {
		w := slices.MinFunc(able, byPriority)
		s.propose(registry.Command{Promote: &registry.Promote{
			Map: s.id, Version: s.rec.Version, Primary: w.boot(), Reason: w.name + " is the first primary",
		}})
	}
}

// byPriority puts nodes with priority 0 last: they become primary only if there is no
// other.
func byPriority(a, b *watchedNode) int {
	return cmp.Compare(min(b.entry.Priority, 1), min(a.entry.Priority, 1))
}
