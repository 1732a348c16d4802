package orders

import (
	"context"
	"slices"

	"understudy.example/pkg/transport/wire"
)

// addMonitor adds a monitor that is running.
func addMonitor(ctx context.Context, o *order, c wire.MonitorOrder) (any, error) {
	err := o.Membership.Add(ctx, c)
	return wire.Monitors{Monitors: o.Coordinator.Cluster().Monitors}, err
}

// removeMonitor removes a monitor. The answer leaves it out, even if this monitor has not seen the
// change yet.
func removeMonitor(ctx context.Context, o *order) (any, error) {
	err := o.Membership.Remove(ctx, o.name)
	left := slices.DeleteFunc(o.Coordinator.Cluster().Monitors, func(m wire.MonitorView) bool { return m.Name == o.name })
	return wire.Monitors{Monitors: left}, err
}
