package orders

import (
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

const killTimeout = time.Second

// maintain begins or ends the maintenance of a node. When it begins, the answer waits until the
// node's copy is no longer needed. With ?force=true it may stop all writes.
func maintain(ctx context.Context, o *order, c wire.Maintenance) (any, error) {
	if err := checkMinCopies(o.Registry.State(), o.name); err != nil && c.On && !o.flag("force") {
		return nil, err
	}
	if _, err := o.apply(ctx, registry.Command{SetMaintained: &registry.SetMaintenance{Node: o.name, On: c.On}}); err != nil {
		return nil, err
	}
	set := wire.Maintenance{Node: o.name, On: c.On}
	if c.On {
		o.await(ctx, followTimeout, func(m *failover.Monitor, now time.Time) bool {
			var passing bool
			set.Needed, passing = m.Needed(o.name, now)
			return !passing
		})
	}
	return set, nil
}

// checkMinCopies refuses a maintenance that would stop all writes. The only copy of a map stays in
// sync, so its maintenance stops none.
func checkMinCopies(reg registry.Registry, node string) error {
	n, least := reg.Nodes[node], reg.Settings.MinCopies
	for _, rec := range reg.Maps {
		others := 0
		for _, u := range rec.InSync {
			if u != n.UUID && !rec.IsLeaving(u) {
				others++
			}
		}
		if rec.IsInSync(n.UUID) && !rec.IsLeaving(n.UUID) && 0 < others && others < least {
			return problem.Errorf(problem.BadRequest, "without %s all writes to map %s would be refused: min_copies is %d, and other replicas in sync now: %d. Bring more in sync first, lower min_copies, or repeat it with -force (HTTP: ?force=true)", node, rec.Name, least, others)
		}
	}
	return nil
}

// moved records that the data directory of a replica in sync was moved to the node's current address.
func moved(ctx context.Context, o *order) (any, error) {
	out := wire.Moved{Node: o.name}
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		move, err := m.Moved(o.name, o.by, now)
		if err != nil {
			return registry.Command{}, err
		}
		reg := o.Registry.State()
		out.Address = reg.Nodes[o.name].Address
		if move.Register != nil {
			out.From, out.Address = out.Address, move.Register.Node.Address
		}
		for _, rec := range reg.Maps {
			if home, inSync := rec.Addresses[move.UUID]; inSync && home != out.Address {
				out.From = home
			}
		}
		return registry.Command{Move: move}, nil
	})
	return out, err
}

// remove removes a node from the cluster. The rules replace it in its maps by a spare, if there is
// one, and delete its entry after it has stopped.
func remove(ctx context.Context, o *order) (any, error) {
	var alone []string // maps without a spare for the node
	member := false
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		reg := o.Registry.State()
		for id, rec := range reg.Maps {
			if rec.IsMember(reg.Nodes[o.name].UUID) {
				member = true
				if len(m.Spares(id, now)) == 0 {
					alone = append(alone, rec.Name)
				}
			}
		}
		return registry.Command{Remove: &registry.Remove{Node: o.name, By: o.by}}, m.MayRemove(o.name, now)
	})
	if err != nil {
		return nil, err
	}
	next := "stop it, and it is forgotten: with an empty data directory it may join again"
	switch {
	case len(alone) > 0:
		slices.Sort(alone)
		next = "no spare takes its place in map " + strings.Join(alone, ", map ") + "; " + next
	case member:
		next = "a spare takes its place in each of its maps, and " + o.name + " leaves as soon as the new copies are in sync; " + next
	}
	return wire.Removed{Node: o.name, Why: next}, nil
}

// kill ends a node's process at once.
func kill(ctx context.Context, o *order) (any, error) {
	n, ok := o.Registry.State().Nodes[o.name]
	if !ok {
		return nil, noNode(o.name)
	}
	// The process dies while it answers, so only the status is read.
	return wire.Killed{Node: o.name}, o.Coordinator.Call(ctx, killTimeout, n.Address, "/v1/kill", nil, nil)
}

// freeze stops the process of a node or a monitor for a while, as if it hung.
func freeze(ctx context.Context, o *order, c wire.Freeze) (any, error) {
	n, ok := o.Registry.State().Nodes[o.name]
	address := n.Address
	if !ok {
		address, ok = o.Membership.AddressOf(o.name)
	}
	if !ok {
		return nil, noNode(o.name)
	}
	if err := c.Check(); err != nil {
		return nil, err
	}
	var frozen wire.Freeze
	return &frozen, o.Coordinator.Call(ctx, killTimeout, address, "/v1/freeze", wire.Freeze{For: c.For}, &frozen)
}
