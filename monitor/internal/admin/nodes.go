package admin

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// callTimeout bounds an order that is passed on to a node or another monitor.
const callTimeout = time.Second

// setMaintenance begins or ends the maintenance of a node. When it begins, the answer waits until the node's copies are
// no longer needed, or says why they still are. Only with ?force=true does it accept a maintenance that stops the
// writes to a map.
func setMaintenance(ctx context.Context, o *request, msg wire.Maintenance) (any, error) {
	if err := checkMinReplicas(o.Store.State(), o.name); err != nil && msg.On && !o.queryFlag("force") {
		return nil, err
	}
	cmd := registry.Command{SetMaintenance: &registry.SetMaintenance{Node: o.name, On: msg.On}}
	if _, err := o.apply(ctx, cmd); err != nil {
		return nil, err
	}
	set := wire.Maintenance{Node: o.name, On: msg.On}
	if msg.On {
		o.await(ctx, func(m *failover.Monitor, now time.Time) bool {
			temporary, err := m.CheckCanStop(o.name, now)
			set.Needed = ""
			if err != nil {
				set.Needed = err.Error()
			}
			return !temporary
		})
	}
	return set, nil
}

// checkMinReplicas refuses a maintenance that would leave a map with fewer replicas in sync than min_copies, and so
// stop its writes. The last replica of a map stays in sync during a maintenance, so that case stops no writes.
func checkMinReplicas(reg registry.Registry, node string) error {
	n, minReplicas := reg.Nodes[node], reg.Settings.MinReplicas
	for _, cfg := range reg.Maps {
		others := 0
		for _, u := range cfg.InSync {
			if u != n.UUID && !cfg.IsLeaving(u) {
				others++
			}
		}
		if cfg.IsInSync(n.UUID) && !cfg.IsLeaving(n.UUID) && 0 < others && others < minReplicas {
			return problem.Errorf(problem.BadRequest,
				"without %s, all writes to map %s would be rejected (min_copies: %d, other in-sync replicas: %d): bring more replicas in sync, lower min_copies, or retry with --force (HTTP: ?force=true)",
				node, cfg.Name, minReplicas, others)
		}
	}
	return nil
}

// recordMove records that a node's data directory was moved to the node's current address. The monitor cannot tell
// a moved directory from a copied one, so an operator must say it (pkg/protocol/DESIGN.md, section 7).
func recordMove(ctx context.Context, o *request) (any, error) {
	if o.queryFlag("primary_is_stopped") {
		return admitReplacement(ctx, o)
	}
	out := wire.Moved{Node: o.name}
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		move, err := m.ConfirmMove(o.name, o.operator, now)
		if err != nil {
			return registry.Command{}, err
		}
		reg := o.Store.State()
		out.Address = reg.Nodes[o.name].Address
		if move.Register != nil {
			out.From, out.Address = out.Address, move.Register.Node.Address
		}
		for _, cfg := range reg.Maps {
			if address, inSync := cfg.Addresses[move.UUID]; inSync && address != out.Address {
				out.From = address
			}
		}
		return registry.Command{Move: move}, nil
	})
	return out, err
}

// admitReplacement registers the process that waits for a node's name with another data directory. The operator has
// stated that the old process is stopped.
func admitReplacement(ctx context.Context, o *request) (any, error) {
	out := wire.Moved{Node: o.name}
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		register, err := m.AdmitReplacement(o.name, now)
		if err == nil {
			out.From, out.Address = o.Store.State().Nodes[o.name].Address, register.Node.Address
		}
		return registry.Command{Register: register}, err
	})
	return out, err
}

// admitReplacements registers the processes that wait for the names of a map's lost nodes, before an override of that map.
// admit runs as an event of the rules, and returns their registrations or the refusal of the override.
func (o *request) admitReplacements(
	ctx context.Context, admit func(m *failover.Monitor, now time.Time) ([]*registry.Register, error),
) error {
	var commands []*registry.Register
	var rejection error
	err := o.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { commands, rejection = admit(m, now) })
	if err != nil || rejection != nil {
		return cmp.Or(err, rejection)
	}
	for _, register := range commands {
		if _, err := o.apply(ctx, registry.Command{Register: register}); err != nil {
			return err
		}
	}
	return nil
}

// removeNode removes a node from the cluster. The rules replace it in its maps by a spare, if there is
// one, and delete its entry after it has stopped. Removing a map's last in-sync standby needs ?force=true.
func removeNode(ctx context.Context, o *request) (any, error) {
	// Two concurrent removals could each pass the check by counting on the other's node.
	o.serial.Lock()
	defer o.serial.Unlock()
	var withoutSpare []string // the node's maps in which no spare can replace it
	member := false
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		reg := o.Store.State()
		for id, cfg := range reg.Maps {
			if cfg.IsMember(reg.Nodes[o.name].UUID) {
				member = true
				if len(m.Spares(id, now)) == 0 {
					withoutSpare = append(withoutSpare, cfg.Name)
				}
			}
		}
		err := m.CheckRemove(o.name, now)
		if err == nil && !o.queryFlag("force") {
			err = m.CheckStandbys(o.name, now)
		}
		return registry.Command{Remove: &registry.Remove{Node: o.name, By: o.operator}}, err
	})
	if err != nil {
		return nil, err
	}
	next := "stop it to complete the removal; it can rejoin with an empty data directory"
	switch {
	case len(withoutSpare) > 0:
		slices.Sort(withoutSpare)
		next = "no spare can replace it in map " + strings.Join(withoutSpare, ", map ") + "; " + next
	case member:
		next = "a spare replaces it in each of its maps, and " + o.name +
			" leaves as soon as the new replicas are in sync; " + next
	}
	return wire.Removed{Node: o.name, Why: next}, nil
}

// kill ends a node's process at once, as a crash would.
func kill(ctx context.Context, o *request) (any, error) {
	n, ok := o.Store.State().Nodes[o.name]
	if !ok {
		return nil, unknownNode(o.name)
	}
	// The process dies while it answers, so only the status is read.
	return wire.Killed{Node: o.name}, o.Coordinator.Call(ctx, callTimeout, n.Address, "/v1/kill", nil, nil)
}

// freeze stops the process of a node or a monitor for a while, as if it hung.
func freeze(ctx context.Context, o *request, msg wire.Freeze) (any, error) {
	n, ok := o.Store.State().Nodes[o.name]
	address := n.Address
	if !ok {
		address, ok = o.Membership.AddressOf(o.name)
	}
	if !ok {
		return nil, unknownNode(o.name)
	}
	if err := msg.Check(); err != nil {
		return nil, err
	}
	var frozen wire.Freeze
	return &frozen, o.Coordinator.Call(ctx, callTimeout, address, "/v1/freeze", wire.Freeze{For: msg.For}, &frozen)
}
