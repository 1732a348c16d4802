package failover

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// spares returns the healthy nodes that could hold another copy: those with the fewest
// copies first, then by name. Nodes with priority 0 come last.
func (s *facts) spares() []*watchedNode {
	out := slices.DeleteFunc(s.heardNodes(), func(w *watchedNode) bool {
		return s.rec.IsMember(w.entry.UUID) || w.whyUnhealthyOrFull(s.id, s.now) != ""
	})
	slices.SortStableFunc(out, func(a, b *watchedNode) int { return cmp.Or(byPriority(a, b), s.byLoad(a, b)) })
	return out
}

// members is what is known of the members, and of the nodes that could be one.
type members struct {
	*facts
	list   []*watchedNode // in the order in which they leave
	spares []*watchedNode
	want   int
}

func (s *facts) members() *members {
	x := &members{facts: s, spares: s.spares(), want: s.reg.Settings.WantCopies}
	for _, w := range s.registered {
		if s.rec.IsMember(w.entry.UUID) {
			x.list = append(x.list, w)
		}
	}
	// First those not in sync leave, then by lower priority, then by the last name.
	slices.SortFunc(x.list, func(a, b *watchedNode) int {
		return cmp.Or(
			cmp.Compare(count(s.rec.IsInSync(a.entry.UUID)), count(s.rec.IsInSync(b.entry.UUID))),
			cmp.Compare(a.entry.Priority, b.entry.Priority),
			-strings.Compare(a.name, b.name),
		)
	})
	return x
}

// hasAbsentMember reports whether any member is missing, removed or a follower.
func (s *facts) hasAbsentMember() bool {
	return slices.ContainsFunc(s.registered, func(w *watchedNode) bool {
		return (w.entry.Removed || w.entry.Follower || w.isMissing(s.now)) && s.rec.IsMember(w.entry.UUID)
	})
}

// neededMembers returns the change of the members that is due, with its rule; "" if none
// is. Members leave one at a time, and only while the primary serves, because otherwise no
// new copy could catch up.
func (s *facts) neededMembers() (rule string, c *registry.SetMembers) {
	if len(s.rec.Members) == s.reg.Settings.WantCopies && !s.hasAbsentMember() {
		return "", nil // most maps
	}
	x := s.members()
	if len(s.rec.Members) < x.want && len(x.spares) > 0 {
		return ruleWanted, s.addMembers("", x.spares[0].name+" becomes a member", x.spares[0])
	}
	if !s.isSettled() {
		return "", nil
	}
	w, why, wait := x.next()
	spare := x.spare()
	switch {
	case w == nil || wait && spare == nil:
		return "", nil
	case wait:
		return ruleStepsIn, s.addMembers(registry.KindReplaced, fmt.Sprintf("%s: %s becomes a member beside it", why, spare.name), spare)
	case spare == nil:
		c = s.addMembers(registry.KindReplaced, why+": it is not a member any more")
	default:
		c = s.addMembers(registry.KindReplaced, fmt.Sprintf("%s: %s takes its place", why, spare.name), spare)
	}
	c.Members = slices.DeleteFunc(c.Members, func(u protocol.UUID) bool { return u == w.entry.UUID })
	return ruleReplaced, c
}

// addMembers returns the command that adds nodes to the members.
func (s *facts) addMembers(kind, reason string, added ...*watchedNode) *registry.SetMembers {
	list := slices.Clone(s.rec.Members)
	for _, w := range added {
		list = append(list, w.entry.UUID)
	}
	return &registry.SetMembers{Map: s.id, Version: s.rec.Version, Members: list, Reason: reason, Kind: kind}
}

func (s *decision) changeMembers() {
	_, c := s.neededMembers()
	s.propose(registry.Command{SetMembers: c})
}

// next returns the member that leaves next, and why; nil if none does. Reasons are, in
// this order: its node was removed or is a follower, it is missing, or there are more members
// than wanted copies. If wait is set, its copy is still needed: it stays until the spare is in sync.
func (x *members) next() (w *watchedNode, why string, wait bool) {
	for _, reason := range []func(*watchedNode) (string, bool){x.whyRemoved, x.whyMissing, x.whySurplus} {
		for _, w := range x.list {
			if why, wait := reason(w); why != "" {
				return w, why, wait
			}
		}
	}
	return nil, "", false
}

// spare returns the node that takes the place of the next member; nil if none does, or if
// there are more members than wanted copies.
func (x *members) spare() *watchedNode {
	if len(x.spares) > 0 && !x.hasSurplus() {
		return x.spares[0]
	}
	return nil
}

func (x *members) hasSurplus() bool { return len(x.rec.Members) > x.want }

func (x *members) whyRemoved(w *watchedNode) (why string, wait bool) {
	wait = x.isNeeded(w) && (x.spare() != nil || x.hasSurplus())
	switch {
	case !w.entry.Removed && !w.entry.Follower:
		return "", false
	case len(x.rec.Members) == 1 && x.spare() == nil:
		return "", false // a map needs at least one member
	case wait && x.spare() == nil && slices.ContainsFunc(x.list, x.isMissingOutOfSync):
		return "", false // that member leaves first, which makes room for a spare
	case !w.entry.Removed:
		return w.name + " is a follower", wait
	}
	return w.name + " is removed from the cluster", wait
}

func (x *members) whyMissing(w *watchedNode) (why string, wait bool) {
	if w == x.primary || !w.isMissing(x.now) || x.spare() == nil && !x.hasSurplus() {
		return "", false // without a spare, a missing node stays a member
	}
	// If it is in sync, the primary hears it and only this monitor does not.
	return fmt.Sprintf("%s has not been heard for %s", w.name, time.Duration(x.reg.Settings.ReplaceAfter)), x.isNeeded(w)
}

func (x *members) whySurplus(w *watchedNode) (why string, wait bool) {
	unable := !x.rec.IsInSync(w.entry.UUID) && w.whyUnhealthyOrFull(x.id, x.now) != ""
	if !x.hasSurplus() || !x.enoughWithout(w) || w != x.heaviest() && !unable {
		return "", false
	}
	return fmt.Sprintf("%d copies are wanted", x.want), false
}

// isMissingOutOfSync reports whether a member is missing and not in sync, so that its
// removal costs no copy.
func (x *members) isMissingOutOfSync(w *watchedNode) bool {
	return w.isMissing(x.now) && !x.rec.IsInSync(w.entry.UUID)
}

// isNeeded reports whether too few replicas are in sync without this node's.
func (x *members) isNeeded(w *watchedNode) bool {
	return x.rec.IsInSync(w.entry.UUID) && !x.enoughWithout(w)
}

// enoughWithout reports whether enough replicas are in sync without this node's.
func (x *members) enoughWithout(w *watchedNode) bool {
	return len(x.rec.InSync)-count(x.rec.IsInSync(w.entry.UUID)) >= x.want
}

// heaviest returns the standby's copy that leaves first: that of the node with the most
// copies. The primary's copy stays.
func (x *members) heaviest() (out *watchedNode) {
	for _, w := range x.list {
		if w != x.primary && (out == nil || x.byLoad(w, out) > 0) {
			out = w
		}
	}
	return out
}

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

// The monitors keep copies and primaries evenly spread. They move one at a time, and only
// after all maps have been unchanged for BalanceAfter, so that a move never adds to a
// failover. A difference of one between two nodes is even.

// isQuiet reports whether nothing has changed for long enough to move a copy.
func (s *facts) isQuiet() bool {
	return len(s.reg.Maps) > 1 && !s.reg.Settings.Paused && s.now.Sub(s.changedAt) >= s.cfg.BalanceAfter && s.isSettled()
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

// whyBirthHeld returns why a new map must not get a primary yet, because the registry of
// an existing map may have been lost; "" if it can.
func (s *facts) whyBirthHeld() string {
	if s.rec.Epoch > 0 {
		return ""
	}
	n, there := s.refused.withData(s.now)
	switch {
	case !there && s.reg.Held == nil:
		return ""
	case !there:
		return s.reg.Held.Detail()
	case n.Cluster == s.reg.Cluster:
		return refuseUnknown(n.Name).Error()
	}
	return s.refuseForeign(n).Error()
}

func (s *decision) holdBirth() {
	s.refuse(LogError, s.whyBirthHeld())
	if n, there := s.refused.withData(s.now); there && s.reg.Held == nil {
		s.propose(registry.Command{Hold: &registry.Hold{Node: n.Name, Cluster: n.Cluster}})
	}
}
