package failover

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// upkeep is what the leader does for the registry as a whole, besides the rules for each
// map.
type upkeep struct {
	*Monitor
	stampedAt    time.Time // when the registry's newest stamp last changed
	storeAsked   time.Time // when a stamp was last proposed
	storeDue     bool      // a node has stopped or is down: store soon what is committed
	droppedAgain time.Time // when a drop that the registry had lost was last proposed again
	usersTaken   time.Time // when a node's list of users was last proposed
	lost         map[protocol.MapID]*lostMap
}

// run proposes what is due.
func (u *upkeep) run(now time.Time) {
	if !u.leader || u.reg.Cluster == "" {
		return
	}
	if !u.Learning(now) {
		u.forgetRemoved(now)
		u.compareMaps(now)
		u.compareUsers(now)
	}
	u.storeCommitted(now)
}

// hear notes the committed positions that a node reports, and how the journals of its primaries grow.
func (u *upkeep) hear(n protocol.NodeReport, now time.Time) {
	boot := protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot}
	for _, r := range n.Maps {
		rec, ok := u.reg.Maps[r.Map]
		if !ok {
			continue // it was dropped
		}
		g := u.watchedMap(r.Map)
		if rec.Primary == boot && r.Serving && r.Epoch == rec.Epoch {
			g.trail.note(boot, r, now)
		}
		if r.Commit.Compare(g.committed) > 0 {
			g.committed = r.Commit
		}
		u.storeDue = u.storeDue || n.Stopping
	}
}

// committed returns the highest committed position of each map that this monitor knows.
func (u *upkeep) committed() map[protocol.MapID]protocol.Position {
	known := map[protocol.MapID]protocol.Position{}
	for id, g := range u.allMaps {
		if g.committed.Seq > 0 {
			known[id] = g.committed
		}
	}
	return registry.HigherOf(u.reg.Committed, known)
}

// storeCommitted proposes to store what is committed, with a new stamp: when this monitor
// begins to lead, when a node stops or is down, and otherwise every StampEvery. With it,
// also a monitor that has just started can detect that a node returned with an older copy
// of its data.
func (u *upkeep) storeCommitted(now time.Time) {
	stamp := u.reg.Stamps.Newest().ID != u.cfg.Stamp || now.Sub(u.stampedAt) >= u.cfg.StampEvery
	if !stamp && !u.storeDue || now.Sub(u.storeAsked) < u.cfg.ProposeAgain {
		return
	}
	known := u.committed()
	if maps.Equal(known, u.reg.Committed) { // otherwise repeated until the registry has stored it
		u.storeDue = false
		if !stamp {
			return
		}
	}
	u.storeAsked = now
	u.emit(Effect{Kind: EffectPropose, Command: registry.Command{Observe: &registry.Observe{Committed: known, Stamp: u.cfg.Stamp}}})
}

// compareUsers has the registry take a newer list of users from a node. So a registry that was
// rebuilt from the nodes, or restored from an old copy, knows the users again, and removed ones
// stay removed.
func (u *upkeep) compareUsers(now time.Time) {
	if now.Sub(u.usersTaken) < u.cfg.ProposeAgain {
		return
	}
	newest, from := u.reg.Users, ""
	for _, w := range u.registered {
		if w.report.Users != nil && w.report.Users.Version > newest.Version {
			newest, from = *w.report.Users, w.name
		}
	}
	if from != "" {
		u.usersTaken = now
		u.emit(Effect{Kind: EffectPropose, Node: from, Command: registry.Command{TakeUsers: &newest}})
	}
}

// A registry that was restored from an old copy may lack maps that were created since, and
// may have maps that were dropped since. The nodes know both.

// lostMap is a map that a node holds, and the registry does not know.
type lostMap struct {
	name, node string
	since      time.Time
	told       bool
}

func (l lostMap) detail(id protocol.MapID) string {
	return fmt.Sprintf("%s holds a map %s (%d), which the registry does not know: the registry is older than the nodes; bring back the newest copy of it, or have it rebuilt from the nodes with client -adopt-all", l.node, l.name, id)
}

// compareMaps compares the registry's maps with those of the nodes. It writes maps that are
// missing in the registry to the history, and drops those again that were dropped.
func (u *upkeep) compareMaps(now time.Time) {
	lost := map[protocol.MapID]*lostMap{}
	for _, w := range u.registered {
		for _, g := range w.report.Maps {
			if _, known := u.reg.Maps[g.Map]; known || slices.Contains(u.reg.Dropped, g.Map) || slices.Contains(w.report.Dropped, g.Map) {
				continue
			}
			l := u.lost[g.Map]
			if l == nil {
				l = &lostMap{name: g.Name, node: w.name, since: now}
			}
			lost[g.Map] = l
		}
		for _, id := range w.report.Dropped {
			if r, ok := u.reg.Maps[id]; ok && id != protocol.DefaultMap && now.Sub(u.droppedAgain) >= u.cfg.ProposeAgain {
				u.droppedAgain = now
				u.emit(Effect{Kind: EffectPropose, Node: w.name, Command: registry.Command{DropMap: &registry.DropMap{Map: id, Name: r.Name, By: "the monitors: " + w.name + " knows that it was dropped before"}}})
			}
		}
	}
	u.lost = lost
	for _, id := range sortedKeys(lost) {
		if l := lost[id]; !l.told && now.Sub(l.since) >= u.cfg.ProposeAgain {
			l.told = true
			u.log(LogError, l.node, "a map is missing in the registry", l.detail(id))
			u.emit(Effect{Kind: EffectPropose, Node: l.node, Command: registry.Command{Note: &registry.HistoryEvent{Kind: "registry-behind", Node: l.node, Detail: l.detail(id)}}})
		}
	}
}

// forgetRemoved proposes to delete the entries of removed nodes that are down and in no
// map.
func (u *upkeep) forgetRemoved(now time.Time) {
	for _, w := range u.registered {
		if !w.entry.Removed || !w.down || u.reg.IsUsed(w.entry.UUID) || now.Sub(w.forgetAt) < u.cfg.ProposeAgain {
			continue
		}
		w.forgetAt = now
		u.emit(Effect{Kind: EffectPropose, Node: w.name, Command: registry.Command{Forget: &registry.Forget{Node: w.name, UUID: w.entry.UUID, Boot: w.entry.Boot}}})
	}
}

// askForSpares writes an event to the history for each missing member that no spare can
// replace. A hook or an operator can then start another machine.
func (u *upkeep) askForSpares(now time.Time) {
	isWanted := func(w *watchedNode) bool { return !w.spareRequested && w.isMissing(now) }
	if !u.leader || u.Learning(now) || !slices.ContainsFunc(u.registered, isWanted) {
		return
	}
	for _, id := range sortedKeys(u.reg.Maps) {
		s := u.facts(id, now)
		if !s.hasAbsentMember() || s.rec.Epoch == 0 || len(s.spares()) > 0 {
			continue
		}
		for _, member := range s.rec.Members {
			if w := u.byUUID(member); w != nil && isWanted(w) {
				w.spareRequested = true
				u.emit(Effect{Kind: EffectPropose, Map: id, Node: w.name, Command: registry.Command{Note: &registry.HistoryEvent{
					Kind: registry.KindNoSpare, Map: id, Epoch: s.rec.Epoch, Version: s.rec.Version, Node: w.name,
					Detail: fmt.Sprintf("%s has not been heard for %s, and there is no spare to take its place: start another node", w.name, time.Duration(u.reg.Settings.ReplaceAfter)),
				}}})
			}
		}
	}
}

// addTo adds the times at which something is due again.
func (u *upkeep) addTo(d *deadline) {
	d.from(u.stampedAt, u.cfg.StampEvery)
	for _, t := range []time.Time{u.storeAsked, u.droppedAgain, u.usersTaken} {
		d.from(t, u.cfg.ProposeAgain)
	}
	for _, l := range u.lost {
		d.from(l.since, u.cfg.ProposeAgain)
	}
}
