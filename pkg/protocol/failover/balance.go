package failover

import (
	"fmt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// The monitors keep copies and primaries evenly spread. They move one at a time, and only
// after all maps have been unchanged for BalanceAfter, so that a move never adds to a
// failover. A difference of one between two nodes is even.

// isQuiet reports whether nothing has changed for long enough to move a copy.
func (s *facts) isQuiet() bool {
	return len(s.reg.Maps) > 1 && !s.reg.Settings.Paused && s.now.Sub(s.changedAt) >= s.cfg.BalanceAfter && s.isSettled()
}

// lighterPrimary returns the standby that is to become the primary for the balance, or
// nil. A primary that an operator has placed stays, and one that has just relieved another. A node
// with a slow disk gets no primaries for a while: it would lose them at its next slow write.
//
// The primary of the default map stays, too. The virtual address and services follow it, so its move costs
// more than that of another map. A node with two primaries too many always has another map.
func (s *facts) lighterPrimary() *watchedNode {
	if s.id == protocol.DefaultMap {
		return nil
	}
	if s.rec.Placed || s.wasRelieved() || !s.isQuiet() || s.isPausing(causeBalance) {
		return nil
	}
	w, _ := s.switchoverTarget()
	if w == nil || w.entry.Priority != s.primary.entry.Priority || !w.stalledAt.IsZero() && s.now.Sub(w.stalledAt) < relieveAgain ||
		s.load[w.entry.UUID].Primaries+1 >= s.load[s.primary.entry.UUID].Primaries {
		return nil
	}
	return w
}

func (s *decision) balancePrimary() {
	to := s.lighterPrimary()
	s.m.changedAt = s.now
	s.begin(plan{
		kind: registry.KindSwitchover, cause: causeBalance,
		reason: fmt.Sprintf("%s is the primary of %d maps, and %s of %d", s.primary.name, s.load[s.primary.entry.UUID].Primaries, to.name, s.load[to.entry.UUID].Primaries),
	}, to)
}

// lighter returns the spare that is to hold the copy of the heaviest member instead, or nil.
func (x *members) lighter() *watchedNode {
	from, to := x.heaviest(), x.spare()
	if len(x.rec.Members) != x.want || len(x.rec.InSync) < x.want || from == nil || to == nil ||
		byPriority(to, from) != 0 || x.load[to.entry.UUID].Copies+1 >= x.load[from.entry.UUID].Copies {
		return nil
	}
	return to
}

// balanceCopy makes the spare an additional member. When it is in sync, there is one
// member too many, and the heaviest leaves.
func (s *decision) balanceCopy() {
	x := s.members()
	from, to := x.heaviest(), x.lighter()
	s.m.changedAt = s.now
	s.propose(registry.Command{SetMembers: s.addMembers(registry.KindReplaced, fmt.Sprintf("%s holds %d copies, and %s %d: %s takes one over",
		from.name, s.load[from.entry.UUID].Copies, to.name, s.load[to.entry.UUID].Copies, to.name), to)})
}
