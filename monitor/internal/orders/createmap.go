package orders

import (
	"context"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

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
