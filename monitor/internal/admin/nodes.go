package admin

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// callTimeout bounds an admin request that is forwarded to a node or another monitor.
const callTimeout = time.Second

// setMaintenance turns a node's maintenance mode on or off. When turning it on, it waits until the node's replicas are
// no longer needed, or reports why they still are. Maintenance that would block writes to a map requires ?force=true.
func setMaintenance(ctx context.Context, req *request, msg wire.Maintenance) (any, error) {
	if err := checkMinReplicas(req.Store.State(), req.name); err != nil && msg.On && !req.queryFlag("force") {
		return nil, err
	}
	cmd := registry.Command{SetMaintenance: &registry.SetMaintenance{Node: req.name, On: msg.On}}
	if _, err := req.apply(ctx, cmd); err != nil {
		return nil, err
	}
	set := wire.Maintenance{Node: req.name, On: msg.On}
	if msg.On {
		req.await(ctx, func(m *failover.Monitor, now time.Time) bool {
			temporary, err := m.CheckCanStop(req.name, now)
			set.NeededReason = ""
			if err != nil {
				set.NeededReason = err.Error()
			}
			return !temporary
		})
	}
	return set, nil
}

// checkMinReplicas rejects maintenance that would block writes by leaving a map with fewer than min-replicas in-sync
// replicas. A map's last replica stays in sync during maintenance, so that case does not block writes.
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
				"without %s, all writes to map %s would be rejected (min-replicas: %d, other in-sync replicas: %d): bring more replicas in sync, lower min-replicas, or retry with --force (HTTP: ?force=true)",
				node, cfg.Name, minReplicas, others)
		}
	}
	return nil
}

// recordMove records that a node's data directory was moved to the node's current address. The monitor cannot
// distinguish a moved directory from a clone, so an operator must confirm the move (see "Replica identity" in
// PROTOCOL.md).
func recordMove(ctx context.Context, req *request) (any, error) {
	if req.queryFlag("confirm_stopped") {
		return admitReplacement(ctx, req)
	}
	out := wire.MoveResponse{Node: req.name}
	_, err := req.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		move, err := m.ConfirmMove(req.name, req.operator, now)
		if err != nil {
			return registry.Command{}, err
		}
		reg := req.Store.State()
		out.Address = reg.Nodes[req.name].Address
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

// admitReplacement registers the replacement node that is waiting to take over a node's name with a different data
// directory. The operator has confirmed that the old process is stopped.
func admitReplacement(ctx context.Context, req *request) (any, error) {
	out := wire.MoveResponse{Node: req.name}
	_, err := req.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		register, err := m.AdmitReplacement(req.name, now)
		if err == nil {
			out.From, out.Address = req.Store.State().Nodes[req.name].Address, register.Node.Address
		}
		return registry.Command{Register: register}, err
	})
	return out, err
}

// admitReplacements registers the replacements for a map's lost nodes before a forced failover. admit runs as an event,
// and returns their registrations or the reason the forced failover is rejected.
func (r *request) admitReplacements(
	ctx context.Context, admit func(m *failover.Monitor, now time.Time) ([]*registry.Register, error),
) error {
	var commands []*registry.Register
	var rejection error
	err := r.Coordinator.RunEvent(func(m *failover.Monitor, now time.Time) { commands, rejection = admit(m, now) })
	if err != nil || rejection != nil {
		return cmp.Or(err, rejection)
	}
	for _, register := range commands {
		if _, err := r.apply(ctx, registry.Command{Register: register}); err != nil {
			return err
		}
	}
	return nil
}

// removeNode removes a node from the cluster. The rules replace it with a spare in each of its maps, if possible, and
// delete its entry once it has stopped. Removing a map's last in-sync standby requires ?force=true.
func removeNode(ctx context.Context, req *request) (any, error) {
	// Otherwise two concurrent removals could each pass the check by relying on the other's node.
	req.serial <- struct{}{}
	defer func() { <-req.serial }()

	var withoutSpare []string // maps in which no spare can replace the node
	isMember := false
	_, err := req.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		reg := req.Store.State()
		for id, cfg := range reg.Maps {
			if cfg.IsMember(reg.Nodes[req.name].UUID) {
				isMember = true
				if len(m.Spares(id, now)) == 0 {
					withoutSpare = append(withoutSpare, cfg.Name)
				}
			}
		}
		err := m.CheckRemove(req.name, now)
		if err == nil && !req.queryFlag("force") {
			err = m.CheckStandbys(req.name, now)
		}
		return registry.Command{Remove: &registry.Remove{Node: req.name, By: req.operator}}, err
	})
	if err != nil {
		return nil, err
	}
	next := "stop it to complete the removal; it can rejoin with an empty data directory"
	switch {
	case len(withoutSpare) > 0:
		slices.Sort(withoutSpare)
		next = "no spare can replace it in map " + strings.Join(withoutSpare, ", map ") + "; " + next
	case isMember:
		next = "a spare replaces it in each of its maps, and " + req.name +
			" leaves as soon as the new replicas are in sync; " + next
	}
	return wire.RemoveResponse{Node: req.name, NextSteps: next}, nil
}

// kill terminates a node's process immediately, to simulate a crash.
func kill(ctx context.Context, req *request) (any, error) {
	n, ok := req.Store.State().Nodes[req.name]
	if !ok {
		return nil, unknownNode(req.name)
	}
	// The process exits while responding, so only the status code is read.
	return wire.KillResponse{Node: req.name}, req.Coordinator.Call(ctx, callTimeout, n.Address, "/v1/kill", nil, nil)
}

// freeze temporarily suspends a node or monitor process, to simulate a hang.
func freeze(ctx context.Context, req *request, msg wire.Freeze) (any, error) {
	n, ok := req.Store.State().Nodes[req.name]
	address := n.Address
	if !ok {
		address, ok = req.Membership.MonitorAddress(req.name)
	}
	if !ok {
		return nil, unknownNode(req.name)
	}
	if err := msg.Check(); err != nil {
		return nil, err
	}
	var frozen wire.Freeze
	return &frozen, req.Coordinator.Call(ctx, callTimeout, address, "/v1/freeze", wire.Freeze{Duration: msg.Duration}, &frozen)
}
