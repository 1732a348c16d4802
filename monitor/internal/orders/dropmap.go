package orders

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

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
