package coordinator

import (
	"context"
	"math"

	"understudy.example/pkg/protocol"
)

// updateMonitorLevel gives the rules the highest feature level that all reachable monitors know, and whether all are
// reachable. The caller holds c.mu.
func (c *Coordinator) updateMonitorLevel() {
	level, allReachable := protocol.FeatureLevel(math.MaxUint32), true
	for _, m := range c.opts.Membership.Statuses("") {
		if m.Reachable { // This monitor always is.
			level = min(level, m.Program.FeatureLevel)
		} else {
			allReachable = false
		}
	}
	c.rules.SetMonitorLevel(level, allReachable)
}

// raiseLevel raises the cluster's feature level. If that fails, the rules ask again.
func (c *Coordinator) raiseLevel(ctx context.Context, to protocol.FeatureLevel) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()
	if err := c.opts.RaiseLevel(ctx, to); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Msg("failed to raise feature level")
	}
}
