package orders

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// adopt rebuilds a lost registry from the nodes.
func adopt(ctx context.Context, o *order, c wire.AdoptOrder) (any, error) {
	var cmd *registry.Adopt
	heard, err := o.Coordinator.Witnesses()
	if err != nil {
		return nil, err
	}
	reg, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		var err error
		cmd, err = m.Adoption(failover.AdoptOrder{Node: c.Node, Reason: c.Reason, By: o.by, Force: c.Force}, now)
		return registry.Command{Adopt: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	out := wire.Adopted{Node: c.Node, Cluster: cmd.Cluster, Loss: cmd.Loss, Heard: heard.Heard, Maps: []protocol.MapConfig{}}
	for _, g := range cmd.Maps {
		out.Maps = append(out.Maps, reg.Maps[g.Map])
	}
	protocol.SortMaps(out.Maps, func(m protocol.MapConfig) string { return m.Name })
	out.Serving = o.await(ctx, followTimeout, func(*failover.Monitor, time.Time) bool {
		for _, g := range cmd.Maps {
			if !o.serves(g.Map, g.Epoch) {
				return false
			}
		}
		return true
	})
	return out, nil
}
