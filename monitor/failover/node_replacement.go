package failover

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/monitor/failover/internal/rebuild"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// pendingReplacement returns the node as it would be if its replacement were registered. This allows an admin request
// to be validated before it changes anything. It returns an error if an operator's confirmation cannot admit a
// replacement.
func (w *watchedNode) pendingReplacement(now time.Time) (*watchedNode, error) {
	waiting, oldNodeRunning := w.m.admission.Replacements(w.m.cluster(), w.name, now)
	switch {
	case len(waiting) == 0:
		return nil, problem.Errorf(problem.StaleVersion,
			"no pending replacement for node %s: start the new node first. "+
				"For a data directory that was moved, omit --confirm-stopped", w.name)
	case len(waiting) > 1:
		return nil, rebuild.DuplicateNameError(waiting[0].Report, waiting[1].Report)
	case !w.isDead() || oldNodeRunning:
		return nil, problem.Errorf(problem.WouldLoseData,
			"the old %s at %s is not down: stop it and retry", w.name, w.entry.Address)
	}
	entry := registry.NewNodeEntry(waiting[0].Report)
	entry.Maintenance = w.entry.Maintenance && !w.entry.Removed
	return &watchedNode{
		m: w.m, name: w.name, entry: entry, report: waiting[0].Report, replacementContact: waiting[0].LastContact,
	}, nil
}

// isPendingReplacement reports whether w was returned by pendingReplacement, rather than being a registered node.
func (w *watchedNode) isPendingReplacement() bool { return !w.replacementContact.IsZero() }

// pendingReplacements returns the pending replacements for the map's in-sync replicas. A forced failover abandons only
// those replicas, so its confirmation does not cover other nodes.
func (f *facts) pendingReplacements() (nodes []*watchedNode) {
	for _, w := range f.m.registered {
		if !f.config.IsInSync(w.entry.UUID) {
			continue
		}
		if next, err := w.pendingReplacement(f.now); err == nil {
			nodes = append(nodes, next)
		}
	}
	return nodes
}

// AdmitReplacement validates an operator's confirmation that a node's old process is permanently stopped, and returns
// the command that registers the waiting replacement node. It changes no primary and discards no writes.
func (m *Monitor) AdmitReplacement(node string, now time.Time) (*registry.Register, error) {
	if err := m.checkReady(now); err != nil {
		return nil, err
	}
	w := m.registeredNode(node)
	if w == nil {
		return nil, problem.Errorf(problem.NotFound, "no node is named %q", node)
	}
	next, err := w.pendingReplacement(now)
	if err != nil {
		return nil, err
	}
	return w.registration(next.report), nil
}

// AdmitForForcedFailover returns the commands that must be applied before [Monitor.ForcedFailover]. If stopped is set,
// they register the replacements waiting for the names of the map's lost nodes, so that those can host the map. If
// there are replacements, it returns any error that the forced failover would then return, so that a rejected request
// has no side effects.
func (m *Monitor) AdmitForForcedFailover(req AdminRequest, stopped bool, now time.Time) ([]*registry.Register, error) {
	f := m.facts(req.Map, now)
	replacements := f.pendingReplacements()
	if len(replacements) == 0 {
		return nil, nil
	}
	to := m.registeredNode(req.To)
	if i := slices.IndexFunc(replacements, func(w *watchedNode) bool { return w.name == req.To }); i >= 0 {
		to = replacements[i]
	}
	if err := cmp.Or(f.checkAdminRequest(req), f.checkForcedFailover(req, to, stopped)); err != nil {
		return nil, err
	}
	return m.admissions(map[protocol.MapID]string{req.Map: req.To}, stopped, now), nil
}

// AdmitForRestore is like [Monitor.AdmitForForcedFailover] for the lost maps of a restore. It always returns any error
// from [Monitor.ValidateForcedRestore].
func (m *Monitor) AdmitForRestore(
	ids []protocol.MapID, req AdminRequest, stopped bool, now time.Time,
) ([]*registry.Register, error) {
	if err := m.ValidateForcedRestore(ids, req, stopped, now); err != nil {
		return nil, err
	}
	targets := map[protocol.MapID]string{}
	for _, id := range ids {
		targets[id] = m.facts(id, now).restoreTarget().name
	}
	return m.admissions(targets, stopped, now), nil
}

// admissions returns the commands that register the pending replacements of the maps in targets, if the operator has
// confirmed that the old nodes are stopped. targets gives the new primary of each map.
//
// The primary of any other map may merely be frozen, and the request does not replace it. It therefore stays registered,
// unless it is also the old or new primary of a map in targets.
func (m *Monitor) admissions(targets map[protocol.MapID]string, stopped bool, now time.Time) []*registry.Register {
	if !stopped {
		return nil
	}
	skipped := map[string]bool{}
	for id, config := range m.reg.Maps {
		if w := m.byUUID[config.Primary.UUID]; w != nil && targets[id] == "" {
			skipped[w.name] = true
		}
	}
	for id, name := range targets {
		delete(skipped, name)
		delete(skipped, m.facts(id, now).primaryName())
	}
	var commands []*registry.Register
	for _, id := range sortedKeys(targets) {
		for _, next := range m.facts(id, now).pendingReplacements() {
			if !skipped[next.name] {
				skipped[next.name] = true
				commands = append(commands, m.nodes[next.name].registration(next.report))
			}
		}
	}
	return commands
}
