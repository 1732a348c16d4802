package orders

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// switchover changes the primary while the old one cooperates.
func switchover(ctx context.Context, o *order, c wire.ChangeOrder) (any, error) {
	if c.Force || c.PrimaryIsStopped {
		return nil, problem.Errorf(problem.BadRequest, "a switchover needs the primary, so it cannot be forced: use /v1/failover")
	}
	return o.changePrimary(ctx, c, (*failover.Monitor).Switchover)
}

// failOver changes the primary without the old one's cooperation. With force, the new primary may
// lack acknowledged writes.
func failOver(ctx context.Context, o *order, c wire.ChangeOrder) (any, error) {
	switch {
	case c.Force && (c.To == "" || c.Reason == ""):
		return nil, problem.Errorf(problem.BadRequest, "a forced failover needs the node in to, and a reason for the history")
	case c.PrimaryIsStopped && !c.Force:
		return nil, problem.Errorf(problem.BadRequest, "primary_is_stopped needs force")
	case !c.Force:
		return o.changePrimary(ctx, c, (*failover.Monitor).FailOver)
	}
	var loss string
	changed, err := o.changePrimary(ctx, c, func(m *failover.Monitor, to failover.Order, now time.Time) (n uint64, err error) {
		n, loss, err = m.Override(to, c.PrimaryIsStopped, now)
		return n, err
	})
	changed.Loss = loss
	return changed, err
}

// changePrimary gives the order to the rules, and waits until they have carried it out.
func (o *order) changePrimary(ctx context.Context, c wire.ChangeOrder, begin func(*failover.Monitor, failover.Order, time.Time) (uint64, error)) (wire.PrimaryChanged, error) {
	f, err := o.Coordinator.Change(ctx, func(m *failover.Monitor, now time.Time) (uint64, error) {
		rec, err := o.Registry.State().MapNamed(cmp.Or(c.Map, protocol.DefaultMapName))
		if err != nil {
			return 0, err
		}
		return begin(m, failover.Order{Map: rec.Map, To: c.To, Reason: c.Reason, By: o.by}, now)
	})
	if err != nil {
		return wire.PrimaryChanged{}, err
	}
	return wire.PrimaryChanged{Map: o.Registry.State().MapName(f.Map), Kind: f.Kind, From: f.From, To: f.To, Epoch: f.Epoch, TimelineMS: f.Timeline()}, nil
}

// createMap creates a map on the nodes with the fewest copies. It waits until the map can be used
// and has all its copies: before that, it could not survive the loss of its primary.
func createMap(ctx context.Context, o *order, c wire.MapOrder) (any, error) {
	return o.createMap(ctx, c.Name, 0)
}

// createMap takes restore as [registry.CreateMap] does.
func (o *order) createMap(ctx context.Context, name string, restore protocol.Epoch) (any, error) {
	var id protocol.MapID
	reg, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		cmd, err := m.CreateMap(name, o.by, protocol.MapID(1+rand.Uint64N(protocol.MaxExact)), now)
		if err == nil {
			id, cmd.Restore = cmd.Map, restore
		}
		return registry.Command{CreateMap: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	rec := reg.Maps[id]
	out := wire.MapChanged{Name: name, Map: id, Primary: reg.NameOf(rec.Primary.UUID)}
	for _, u := range rec.Members {
		out.Members = append(out.Members, reg.NameOf(u))
	}
	o.await(ctx, followTimeout, func(*failover.Monitor, time.Time) bool {
		out.Serving = o.serves(id, rec.Epoch)
		now := o.Registry.State().Maps[id]
		return out.Serving && len(now.InSync) >= len(now.Members)
	})
	return out, nil
}

// dropMap deletes a map with all its data. It waits until the map's primary has confirmed that:
// before, it may acknowledge writes.
func dropMap(ctx context.Context, o *order) (any, error) {
	if o.r.URL.Query().Get("yes") != o.name {
		return nil, problem.Errorf(problem.BadRequest, "dropping map %[1]s deletes all its data: repeat its name, with client -drop-map %[1]s -yes %[1]s or ?yes=%[1]s", o.name)
	}
	stopped, out := o.flag("primary_is_stopped"), wire.MapChanged{Name: o.name}
	var primary protocol.UUID
	reg, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		cmd, err := m.DropMap(o.name, o.by, stopped, now)
		if err == nil {
			out.Map, primary = cmd.Map, o.Registry.State().Maps[cmd.Map].Primary.UUID
		}
		return registry.Command{DropMap: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	gone := o.await(ctx, followTimeout, func(m *failover.Monitor, _ time.Time) bool { return !m.Holds(out.Map, primary) })
	if !gone && !stopped {
		out.Unconfirmed = reg.NameOf(primary)
	}
	return out, nil
}
