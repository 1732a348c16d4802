package orders

import (
	"context"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// maintain begins or ends the maintenance of a node. When it begins, the answer waits until the
// node's copy is no longer needed. With ?force=true it may stop all writes.
func maintain(ctx context.Context, o *order, c wire.Maintenance) (any, error) {
	if err := checkMinCopies(o.Registry.State(), o.name); err != nil && c.On && !o.flag("force") {
		return nil, err
	}
	if _, err := o.apply(ctx, registry.Command{SetMaintained: &registry.SetMaintenance{Node: o.name, On: c.On}}); err != nil {
		return nil, err
	}
	set := wire.Maintenance{Node: o.name, On: c.On}
	if c.On {
		o.await(ctx, followTimeout, func(m *failover.Monitor, now time.Time) bool {
			var passing bool
			set.Needed, passing = m.Needed(o.name, now)
			return !passing
		})
	}
	return set, nil
}

// checkMinCopies refuses a maintenance that would stop all writes. The only copy of a map stays in
// sync, so its maintenance stops none.
func checkMinCopies(reg registry.Registry, node string) error {
	n, least := reg.Nodes[node], reg.Settings.MinCopies
	for _, rec := range reg.Maps {
		others := 0
		for _, u := range rec.InSync {
			if u != n.UUID && !rec.IsLeaving(u) {
				others++
			}
		}
		if rec.IsInSync(n.UUID) && !rec.IsLeaving(n.UUID) && 0 < others && others < least {
			return problem.Errorf(problem.BadRequest, "without %s all writes to map %s would be refused: min_copies is %d, and other replicas in sync now: %d. Bring more in sync first, lower min_copies, or repeat it with -force (HTTP: ?force=true)", node, rec.Name, least, others)
		}
	}
	return nil
}
