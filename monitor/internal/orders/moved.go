package orders

import (
	"context"
	"time"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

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
