package orders

import (
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// inventory lists what belongs into a backup. It is an order, so that the log shows who has read the
// hashes of the passwords.
func inventory(_ context.Context, o *order) (any, error) {
	var refusal error
	if err := o.Coordinator.Event(func(m *failover.Monitor, now time.Time) { refusal = m.CheckCurrent(now) }); err != nil {
		return nil, err
	}
	if refusal != nil {
		return nil, refusal
	}
	reg := o.Registry.State()
	out := wire.Inventory{Saved: registry.SavedOf(reg)}
	for id, rec := range reg.Maps {
		source := wire.MapSource{Map: id, Name: rec.Name}
		for _, u := range rec.InSync {
			if u != rec.Primary.UUID {
				source.Standbys = append(source.Standbys, rec.Addresses[u])
			}
		}
		if !rec.Hidden {
			out.Maps = append(out.Maps, source)
		}
	}
	slices.SortFunc(out.Maps, func(a, b wire.MapSource) int { return strings.Compare(a.Name, b.Name) })
	return out, nil
}

// beginRestore creates a hidden map, or begins a new epoch in a map that is there.
func beginRestore(ctx context.Context, o *order, c wire.BeginRestore) (any, error) {
	if most := kv.EpochAbove(kv.MaxRestored); c.Epoch > most {
		return nil, problem.Errorf(problem.BadRequest, "a restore cannot begin in epoch %d: the highest is %d", c.Epoch, most)
	}
	o.detail = protocol.Line(c.Name, protocol.MaxDetail)
	if c.Create {
		if left, _ := o.Registry.State().MapNamed(c.Name); left.Hidden {
			if _, err := endRestore(ctx, o, wire.EndRestore{Maps: []protocol.MapID{left.Map}, Abort: true}); err != nil {
				return nil, err
			}
			o.await(ctx, followTimeout, func(m *failover.Monitor, _ time.Time) bool { return !m.Holds(left.Map, left.Primary.UUID) })
		}
		return o.createMap(ctx, c.Name, max(c.Epoch, 1))
	}
	reg, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		cmd, err := m.RaiseEpoch(c.Name, o.by, c.Epoch, now)
		return registry.Command{RaiseEpoch: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	rec, _ := reg.MapNamed(c.Name)
	if !o.await(ctx, followTimeout, func(*failover.Monitor, time.Time) bool { return o.serves(rec.Map, rec.Epoch) }) {
		return nil, problem.Errorf(problem.NoPrimary, "map %s has no primary in epoch %d yet: try again in a moment", c.Name, rec.Epoch)
	}
	return wire.MapChanged{Name: c.Name, Map: rec.Map, Serving: true}, nil
}

// endRestore waits until the nodes know the maps and the users: before that, they refuse them.
func endRestore(ctx context.Context, o *order, c wire.EndRestore) (any, error) {
	if len(c.Maps) > protocol.MaxMaps {
		return nil, problem.Errorf(problem.BadRequest, "the order names %d maps: a cluster has at most %d", len(c.Maps), protocol.MaxMaps)
	}
	reg, err := o.apply(ctx, registry.Command{EndRestore: &registry.EndRestore{Maps: c.Maps, Saved: c.Saved, Abort: c.Abort, By: o.by}})
	if err != nil {
		return nil, err
	}
	behind := func(n failover.NodeState) bool {
		return !n.Down && slices.ContainsFunc(c.Maps, func(id protocol.MapID) bool {
			return n.Report.Holds(id) && n.Report.Map(id).Version < reg.Maps[id].Version
		})
	}
	o.await(ctx, usersTimeout, func(m *failover.Monitor, _ time.Time) bool {
		_, known := withoutUsers(m.Nodes(), reg.Users.Version)
		return known && !slices.ContainsFunc(m.Nodes(), behind)
	})
	return struct{}{}, nil
}
