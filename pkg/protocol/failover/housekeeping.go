package failover

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// housekeeping is the state of the leader's work that no rule of a single map covers. The leader stamps the registry,
// stores what is committed, deletes the entries of removed nodes, and finds out what an old copy of the registry lacks.
//
// Like a rule, each task compares the registry with the nodes' reports, and proposes a command if they differ. A command
// that changes the registry is repeated after ProposalTimeout, until the registry shows it. Notes for the history are
// proposed once.
type housekeeping struct {
	generationAt    time.Time // when the registry's newest stamp last changed
	storeWanted     bool      // a node is stopping or down, so the committed positions must be stored soon
	wantedStaleFlag string    // the mark to stamp the registry with: see stale_registry.go
	lostMaps        map[protocol.MapID]*lostMap

	// When each kind of command was last proposed.
	storeProposedAt, dropProposedAt, usersProposedAt, noteProposedAt time.Time
}

// runHousekeeping proposes what is needed now. It follows each application of the rules.
func (m *Monitor) runHousekeeping(now time.Time) {
	if !m.leader || m.reg.Cluster == "" {
		return
	}
	if !m.inGracePeriod(now) {
		m.forgetRemoved(now)
		m.compareMaps(now)
		m.compareUsers(now)
	}
	m.storeCommitted(now)
}

// addHousekeepingDeadlines adds the times at which runHousekeeping may have something to do.
func (m *Monitor) addHousekeepingDeadlines(d *deadlines) {
	cfg := &m.cfg
	d.addAfter(m.housekeeping.generationAt, cfg.GenerationInterval)
	d.addAfter(m.housekeeping.storeProposedAt, cfg.ProposalTimeout)
	d.addAfter(m.housekeeping.dropProposedAt, cfg.ProposalTimeout)
	d.addAfter(m.housekeeping.usersProposedAt, cfg.ProposalTimeout)
	d.addAfter(m.housekeeping.noteProposedAt, cfg.ProposalTimeout)
	for _, lost := range m.housekeeping.lostMaps {
		d.addAfter(lost.since, cfg.ProposalTimeout)
	}
}

// notePositions notes the committed positions that a node reports, and how the journals of its primaries grow.
func (m *Monitor) notePositions(report protocol.NodeReport, now time.Time) {
	incarnation := protocol.ReplicaIncarnation{UUID: report.UUID, Incarnation: report.Incarnation}
	for _, replica := range report.Maps {
		config, ok := m.reg.Maps[replica.Map]
		if !ok {
			continue // The map was dropped, or the registry has lost it.
		}
		watched := m.watchMap(replica.Map)
		if config.Primary == incarnation && replica.Serving && replica.Epoch == config.Epoch {
			watched.growth.add(incarnation, replica, now)
		}
		if replica.Commit.Compare(watched.committed) > 0 {
			watched.committed = replica.Commit
		}
		if report.Stopping {
			m.housekeeping.storeWanted = true
		}
	}
}

// highestCommitted returns the highest committed position of each map, from the registry and the nodes' reports.
func (m *Monitor) highestCommitted() map[protocol.MapID]protocol.Position {
	reported := map[protocol.MapID]protocol.Position{}
	for id, watched := range m.maps {
		if watched.committed.Seq > 0 {
			reported[id] = watched.committed
		}
	}
	return registry.MaxPositions(m.reg.Committed, reported)
}

// storeCommitted proposes to store the committed positions, together with a new stamp. It does so when this monitor
// begins to lead, when a node stops or is down, and otherwise once per GenerationInterval.
//
// With the positions, even a monitor that has just started can detect that a node has returned with an older copy of
// its data. The stamps detect an old copy of the registry. See ../DESIGN.md, sections 6 and 7.
func (m *Monitor) storeCommitted(now time.Time) {
	needsGeneration := m.reg.Generations.Latest().ID != m.generationID() || now.Sub(m.housekeeping.generationAt) >= m.cfg.GenerationInterval
	needsGeneration = needsGeneration || m.hasLevelWaitReset()
	if (!needsGeneration && !m.housekeeping.storeWanted) || now.Sub(m.housekeeping.storeProposedAt) < m.cfg.ProposalTimeout {
		return
	}
	committed := m.highestCommitted()
	if maps.Equal(committed, m.reg.Committed) {
		m.housekeeping.storeWanted = false // Only now, so that a lost command is repeated.
		if !needsGeneration {
			return
		}
	}
	m.housekeeping.storeProposedAt = now
	committed = m.reg.WithWaitedForLevel(committed, m.level.waited)
	m.propose("", registry.Command{Observe: &registry.Observe{Committed: committed, Generation: m.generationID()}})
}

// forgetRemoved proposes to delete the entries of removed nodes that are down and in no map.
func (m *Monitor) forgetRemoved(now time.Time) {
	for _, w := range m.registered {
		if !w.entry.Removed || !w.isDead() || m.reg.IsUsed(w.entry.UUID) ||
			now.Sub(w.forgetProposedAt) < m.cfg.ProposalTimeout {
			continue
		}
		w.forgetProposedAt = now
		m.propose(w.name, registry.Command{Forget: &registry.Forget{Node: w.name, UUID: w.entry.UUID, Incarnation: w.entry.Incarnation}})
	}
}

// compareUsers proposes that the registry takes a newer list of users from a node. So a registry that was rebuilt from
// the nodes, or restored from an old copy, knows the users again, and removed ones stay removed.
func (m *Monitor) compareUsers(now time.Time) {
	if now.Sub(m.housekeeping.usersProposedAt) < m.cfg.ProposalTimeout {
		return
	}
	latest, from := m.reg.Users, ""
	for _, w := range m.registered {
		if w.report.Users != nil && w.report.Users.Version > latest.Version {
			latest, from = *w.report.Users, w.name
		}
	}
	if from != "" {
		m.housekeeping.usersProposedAt = now
		m.propose(from, registry.Command{TakeUsers: &latest})
	}
}

// compareMaps compares the registry's maps with those of the nodes. A registry that was restored from an old copy may
// lack maps that were created since: these are logged and noted in the history. It may also have maps that were
// dropped since: these are dropped again.
func (m *Monitor) compareMaps(now time.Time) {
	lostMaps := map[protocol.MapID]*lostMap{}
	for _, w := range m.registered {
		for _, replica := range w.report.Maps {
			id := replica.Map
			if _, known := m.reg.Maps[id]; known || slices.Contains(m.reg.Dropped, id) || slices.Contains(w.report.Dropped, id) {
				continue
			}
			lost := m.housekeeping.lostMaps[id]
			if lost == nil {
				lost = &lostMap{name: replica.Name, node: w.name, since: now}
			}
			lostMaps[id] = lost
		}
		for _, id := range w.report.Dropped {
			config, ok := m.reg.Maps[id]
			if ok && id != protocol.DefaultMap && now.Sub(m.housekeeping.dropProposedAt) >= m.cfg.ProposalTimeout {
				m.housekeeping.dropProposedAt = now
				by := "the monitors: " + w.name + " knows that it was dropped before"
				m.propose(w.name, registry.Command{DropMap: &registry.DropMap{Map: id, Name: config.Name, By: by}})
			}
		}
	}
	m.housekeeping.lostMaps = lostMaps
	for _, id := range sortedKeys(lostMaps) {
		// Wait first: a node may learn of a new map from another monitor before this one has applied its creation.
		if lost := lostMaps[id]; !lost.logged && now.Sub(lost.since) >= m.cfg.ProposalTimeout {
			lost.logged = true
			m.log(LogError, lost.node, "map missing from registry", lost.describe(id))
			note := &registry.HistoryEvent{Kind: "registry-behind", Node: lost.node, Detail: lost.describe(id)}
			m.propose(lost.node, registry.Command{Note: note})
		}
	}
}

// requestSpares writes an event to the history for each missing member that no spare can replace. A hook or an operator
// can then start another machine.
func (m *Monitor) requestSpares(now time.Time) {
	needsRequest := func(w *watchedNode) bool { return !w.spareRequested && w.isMissing(now) }
	if !m.leader || m.inGracePeriod(now) || !slices.ContainsFunc(m.registered, needsRequest) {
		return
	}
	for _, id := range sortedKeys(m.reg.Maps) {
		f := m.facts(id, now)
		if !f.hasMemberToReplace() || f.config.Epoch == 0 || len(f.placement().Spares()) > 0 {
			continue
		}
		for _, member := range f.config.Members {
			w := m.byUUID[member]
			if w == nil || !needsRequest(w) {
				continue
			}
			w.spareRequested = true
			detail := fmt.Sprintf("%s has not been heard for %s, and there is no spare to take its place: start another node",
				w.name, time.Duration(m.reg.Settings.ReplaceAfter))
			m.emit(Effect{Kind: EffectPropose, Map: id, Node: w.name, Command: registry.Command{Note: &registry.HistoryEvent{
				Kind: registry.KindNoSpare, Map: id, Epoch: f.config.Epoch, Version: f.config.Version,
				Node: w.name, Detail: detail,
			}}})
		}
	}
}

// propose proposes a command. node is the node that it concerns, or "".
func (m *Monitor) propose(node string, command registry.Command) {
	m.emit(Effect{Kind: EffectPropose, Node: node, Command: command})
}

// lostMap is a map that a node holds, and that the registry does not know.
type lostMap struct {
	name, node string
	since      time.Time // when it was first reported
	logged     bool
}

func (l lostMap) describe(id protocol.MapID) string {
	return fmt.Sprintf("%s holds a map %s (%d), which the registry does not know: the registry is older than the nodes; "+
		"bring back the newest copy of it, or have it rebuilt from the nodes with understudy cluster recover", l.node, l.name, id)
}
