package failover

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover/internal/admission"
	"understudy.example/pkg/protocol/registry"
)

// whyBirthHeld returns why a map that never had a primary must not get one yet, or "". A refused node with data means
// that the cluster may exist already, and has lost its registry. Clients would then find an empty map in place of
// theirs.
func (f *facts) whyBirthHeld() string {
	if f.config.Epoch > 0 {
		return ""
	}
	node, found := f.m.admission.RejectedWithData(f.now)
	switch {
	case !found && f.m.reg.Held == nil:
		return ""
	case !found:
		return f.m.reg.Held.Detail()
	case node.Cluster == f.m.reg.Cluster:
		return admission.UnknownJournalError(node.Name).Error()
	}
	return admission.ForeignNodeError(&f.m.reg, node).Error()
}

// holdBirth refuses the first primary. It stores the reason in the registry, so that it still holds when the refused
// node is down.
func (d *decision) holdBirth() {
	d.refuse(LogError, d.facts.whyBirthHeld())
	if node, found := d.m.admission.RejectedWithData(d.facts.now); found && d.m.reg.Held == nil {
		d.propose(registry.Command{Hold: &registry.Hold{Node: node.Name, Cluster: node.Cluster}})
	}
}

// firstMembers returns the nodes that become the members of a map without any. It returns none until enough nodes were
// heard, or BirthTimeout has passed.
func (f *facts) firstMembers() []*watchedNode {
	if len(f.config.Members) > 0 {
		return nil
	}
	nodes, want := f.availableNodes(), f.m.reg.Settings.WantCopies
	if len(nodes) < want && f.now.Sub(f.m.firstHeardAt) < f.m.cfg.BirthTimeout {
		return nil
	}
	slices.SortStableFunc(nodes, f.byCopies)
	return nodes[:min(len(nodes), want)]
}

func (d *decision) setFirstMembers() {
	var names []string
	nodes := d.facts.firstMembers()
	for _, w := range nodes {
		names = append(names, w.name)
	}
	d.propose(registry.Command{SetMembers: d.facts.withMembers("", "born with "+strings.Join(names, ", "), nodes...)})
}

// promoteFirst promotes the first available member by name. One with priority 0 is chosen only if there is no other,
// and so is one that cannot use the virtual address.
func (d *decision) promoteFirst() {
	f := d.facts
	usable := slices.DeleteFunc(f.availableNodes(), func(w *watchedNode) bool {
		return !f.config.IsMember(w.entry.UUID) || w.report.Map(f.id).IsCorrupt()
	})
	if len(usable) > 0 {
		w := slices.MinFunc(usable, func(a, b *watchedNode) int {
			return cmp.Or(zeroPriorityLast(a, b), cmp.Compare(oneIf(f.hasAddressTrouble(a)), oneIf(f.hasAddressTrouble(b))))
		})
		d.propose(registry.Command{Promote: &registry.Promote{
			Map: f.id, Version: f.config.Version, Primary: w.boot(), Reason: w.name + " is the first primary",
		}})
	}
}

// availableNodes returns the nodes that are up and are meant to hold copies, in the order of their names.
func (f *facts) availableNodes() []*watchedNode {
	var nodes []*watchedNode
	for _, w := range f.m.registered {
		isUp := !w.live().HeardAt.IsZero() && !w.isDead()
		if isUp && !w.entry.Maintenance && !w.entry.Removed && !w.report.Stopping && !w.isFollower() {
			nodes = append(nodes, w)
		}
	}
	return nodes
}

// spares returns the healthy nodes that could become members: those with the fewest copies first, then by name. Nodes
// with priority 0 come last. For the default map, those that can hold the virtual address come first.
func (f *facts) spares() []*watchedNode {
	spares := slices.DeleteFunc(f.availableNodes(), func(w *watchedNode) bool {
		return f.config.IsMember(w.entry.UUID) || w.whyUnhealthyOrFull(f.id, f.now) != ""
	})
	slices.SortStableFunc(spares, func(a, b *watchedNode) int {
		return cmp.Or(zeroPriorityLast(a, b), f.addressHoldersFirst(a, b), f.byCopies(a, b))
	})
	return spares
}

// byCopies orders nodes by how many maps they hold, the fewest first.
func (f *facts) byCopies(a, b *watchedNode) int {
	return cmp.Compare(f.m.load[a.entry.UUID].Copies, f.m.load[b.entry.UUID].Copies)
}

// zeroPriorityLast orders nodes with priority 0 after the others. All other priorities are equal to it.
func zeroPriorityLast(a, b *watchedNode) int {
	return cmp.Compare(min(b.entry.Priority, 1), min(a.entry.Priority, 1))
}

// neededMemberChange returns the next change of the members and the name of its rule, or "" and nil.
//
// The aim is Settings.WantCopies members on nodes that are there to stay. Swapping a member for a spare in one step is
// right only if that costs no needed copy, because the spare starts empty. So a member whose copy is needed is replaced
// in two steps. First the spare becomes an additional member. Once it is in sync, the old member leaves. The monitor
// remembers nothing between the steps: each follows from the configuration, so another leader can go on.
//
// Members leave one at a time, and only while the primary serves. Otherwise no new copy could catch up.
func (f *facts) neededMemberChange() (rule string, change *registry.SetMembers) {
	if len(f.config.Members) == f.m.reg.Settings.WantCopies && !f.hasMemberToReplace() {
		return "", nil // This is the usual case, and it needs no sorting.
	}
	p := f.placement()
	if len(f.config.Members) < p.want && len(p.spares) > 0 {
		return ruleWanted, f.withMembers("", p.spares[0].name+" becomes a member", p.spares[0])
	}
	if !f.isSettled() {
		return "", nil
	}
	leaver, why, mustWait := p.nextToLeave()
	spare := p.replacement()
	switch {
	case leaver == nil || (mustWait && spare == nil):
		return "", nil
	case mustWait:
		reason := fmt.Sprintf("%s: %s becomes a member beside it", why, spare.name)
		return ruleStepsIn, f.withMembers(registry.KindReplaced, reason, spare)
	case spare == nil:
		change = f.withMembers(registry.KindReplaced, why+": it is not a member any more")
	default:
		change = f.withMembers(registry.KindReplaced, fmt.Sprintf("%s: %s takes its place", why, spare.name), spare)
	}
	change.Members = slices.DeleteFunc(change.Members, func(u protocol.UUID) bool { return u == leaver.entry.UUID })
	return ruleReplaced, change
}

// hasMemberToReplace reports whether the node of any member is removed, a follower or missing.
func (f *facts) hasMemberToReplace() bool {
	return slices.ContainsFunc(f.m.registered, func(w *watchedNode) bool {
		return (w.entry.Removed || w.entry.Follower || w.isMissing(f.now)) && f.config.IsMember(w.entry.UUID)
	})
}

// withMembers returns the command that sets the members to the present ones and the added nodes. kind and reason are
// for the history.
func (f *facts) withMembers(kind, reason string, added ...*watchedNode) *registry.SetMembers {
	members := slices.Clone(f.config.Members)
	for _, w := range added {
		members = append(members, w.entry.UUID)
	}
	return &registry.SetMembers{Map: f.id, Version: f.config.Version, Members: members, Reason: reason, Kind: kind}
}

func (d *decision) changeMembers() {
	_, change := d.facts.neededMemberChange()
	d.propose(registry.Command{SetMembers: change})
}

// balanceCopy makes a spare an additional member, to spread the load. When it is in sync, there is one member too many,
// and the standby whose node has the most copies leaves.
func (d *decision) balanceCopy() {
	f := d.facts
	p := f.placement()
	from, to := p.mostLoadedStandby(), p.balanceTarget()
	d.m.changedAt = f.now
	reason := fmt.Sprintf("%s holds %d copies, and %s %d: %s takes one over",
		from.name, d.m.load[from.entry.UUID].Copies, to.name, d.m.load[to.entry.UUID].Copies, to.name)
	d.propose(registry.Command{SetMembers: f.withMembers(registry.KindReplaced, reason, to)})
}

// placement has the nodes that hold a map, and those that could. It is not part of the facts, because its lists must be
// sorted, and most decisions do not need them.
type placement struct {
	facts   *facts
	members []*watchedNode // in the order in which they leave
	spares  []*watchedNode // the best first
	want    int            // the wanted number of copies
}

func (f *facts) placement() *placement {
	p := &placement{facts: f, spares: f.spares(), want: f.m.reg.Settings.WantCopies}
	for _, w := range f.m.registered {
		if f.config.IsMember(w.entry.UUID) {
			p.members = append(p.members, w)
		}
	}
	// Members that are not in sync leave first, then those of lower priority, then the last by name.
	slices.SortFunc(p.members, func(a, b *watchedNode) int {
		return cmp.Or(
			cmp.Compare(oneIf(p.isInSync(a)), oneIf(p.isInSync(b))),
			cmp.Compare(a.entry.Priority, b.entry.Priority),
			-strings.Compare(a.name, b.name),
		)
	})
	return p
}

// nextToLeave returns the member that leaves next and the reason, or nil. mustWait means that its copy is still needed,
// so that it stays until a spare is in sync.
func (p *placement) nextToLeave() (leaver *watchedNode, why string, mustWait bool) {
	for _, whyLeaves := range []func(*watchedNode) (string, bool){p.whyRemoved, p.whyMissing, p.whySurplus} {
		for _, w := range p.members {
			if why, mustWait := whyLeaves(w); why != "" {
				return w, why, mustWait
			}
		}
	}
	return nil, "", false
}

// whyRemoved returns a reason if a member leaves because its node was removed or has become a follower.
func (p *placement) whyRemoved(w *watchedNode) (why string, mustWait bool) {
	mustWait = p.isNeeded(w) && (p.replacement() != nil || p.hasSurplus())
	switch {
	case !w.entry.Removed && !w.entry.Follower:
		return "", false
	case len(p.facts.config.Members) == 1 && p.replacement() == nil:
		return "", false // A map needs at least one member.
	case mustWait && p.replacement() == nil && slices.ContainsFunc(p.members, p.isMissingOutOfSync):
		return "", false // The missing member leaves first, which makes room for a spare.
	case !w.entry.Removed:
		return w.name + " is a follower", mustWait
	}
	return w.name + " is removed from the cluster", mustWait
}

// whyMissing returns a reason if a member leaves because its node is missing. It stays while no other node can take
// its place, since it may still return.
func (p *placement) whyMissing(w *watchedNode) (why string, mustWait bool) {
	f := p.facts
	if w == f.primary || !w.isMissing(f.now) || (p.replacement() == nil && !p.hasSurplus()) {
		return "", false
	}
	// Its copy can still be needed: if it is in sync, the primary hears it, and only this monitor does not.
	return fmt.Sprintf("%s has not been heard for %s", w.name, time.Duration(f.m.reg.Settings.ReplaceAfter)), p.isNeeded(w)
}

// whySurplus returns a reason if a member leaves because there are more members than wanted copies. That is one that
// cannot catch up, or the standby whose node has the most copies.
func (p *placement) whySurplus(w *watchedNode) (why string, mustWait bool) {
	cannotCatchUp := !p.isInSync(w) && w.whyUnhealthyOrFull(p.facts.id, p.facts.now) != ""
	if !p.hasSurplus() || !p.hasEnoughWithout(w) || (w != p.mostLoadedStandby() && !cannotCatchUp) {
		return "", false
	}
	return fmt.Sprintf("%d copies are wanted", p.want), false
}

// replacement returns the spare that takes the place of a leaving member. It returns nil if there is no spare, or if
// the map has a member too many already.
func (p *placement) replacement() *watchedNode {
	if len(p.spares) > 0 && !p.hasSurplus() {
		return p.spares[0]
	}
	return nil
}

// balanceTarget returns the spare that is to take over the copy of the most loaded standby, or nil. It must hold at
// least two copies fewer: a difference of one would only be reversed. See ../DESIGN.md, section 12.
func (p *placement) balanceTarget() *watchedNode {
	f := p.facts
	from, to := p.mostLoadedStandby(), p.replacement()
	if len(f.config.Members) != p.want || len(f.config.InSync) < p.want || from == nil || to == nil {
		return nil
	}
	if f.wouldLackAddress(to) {
		return nil // The next failover would lose the virtual address.
	}
	if zeroPriorityLast(to, from) != 0 || f.m.load[to.entry.UUID].Copies+1 >= f.m.load[from.entry.UUID].Copies {
		return nil
	}
	return to
}

// mostLoadedStandby returns the member whose node has the most copies, other than the primary. It may return nil.
// In the default map, one that cannot hold the virtual address comes before that.
func (p *placement) mostLoadedStandby() (standby *watchedNode) {
	f := p.facts
	for _, w := range p.members {
		if w != f.primary && (standby == nil || cmp.Or(f.addressHoldersFirst(w, standby), f.byCopies(w, standby)) > 0) {
			standby = w
		}
	}
	return standby
}

func (p *placement) hasSurplus() bool { return len(p.facts.config.Members) > p.want }

func (p *placement) isInSync(w *watchedNode) bool { return p.facts.config.IsInSync(w.entry.UUID) }

// isMissingOutOfSync reports whether a member is missing and not in sync, so that its removal costs no copy.
func (p *placement) isMissingOutOfSync(w *watchedNode) bool {
	return w.isMissing(p.facts.now) && !p.isInSync(w)
}

// isNeeded reports whether a member is in sync, and too few replicas would be without it.
func (p *placement) isNeeded(w *watchedNode) bool { return p.isInSync(w) && !p.hasEnoughWithout(w) }

// hasEnoughWithout reports whether the wanted number of replicas is in sync without this member.
func (p *placement) hasEnoughWithout(w *watchedNode) bool {
	return len(p.facts.config.InSync)-oneIf(p.isInSync(w)) >= p.want
}
