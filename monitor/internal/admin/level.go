package admin

import (
	"context"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// finishUpgrade raises the feature level to the highest level that any process supports. It is idempotent.
func finishUpgrade(ctx context.Context, req *request) (any, error) {
	status := req.Coordinator.Cluster()
	to := status.HighestLevel()
	if to == status.FeatureLevel {
		return wire.UpgradeResponse{FeatureLevel: to}, nil
	}
	if !req.Store.State().InUse() {
		return nil, problem.Errorf(problem.StaleVersion,
			"no map has had a primary yet: a new cluster sets its feature level when it gets its first primary, "+
				"and a rebuilt registry takes it from the nodes")
	}
	if err := req.Membership.RaiseLevel(ctx, to); err != nil {
		return nil, err
	}
	// Wait for the nodes, because the next command in a script may depend on the new level.
	req.await(ctx, func(m *failover.Monitor, _ time.Time) bool {
		return !slices.ContainsFunc(m.Nodes(), func(n failover.NodeState) bool { return !n.Down && n.Report.Level < to })
	})
	return wire.UpgradeResponse{FeatureLevel: to, Raised: true}, nil
}
