package orders

import (
	"cmp"
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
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
