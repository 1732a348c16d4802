package coordinator

import (
	"context"
	"math"

	"understudy.example/pkg/protocol"
)

// updateMonitorLevel tells the rules the highest feature level supported by all reachable monitors, and whether every
// monitor is reachable. c.mu must be held.
func (c *Coordinator) updateMonitorLevel() {
	level, allReachable := protocol.FeatureLevel(math.MaxUint32), true
	for _, m := range c.opts.Membership.Statuses("") {
		if m.Reachable { // Always true for this monitor.
			level = min(level, m.Build.FeatureLevel)
		} else {
			allReachable = false
		}
	}
	c.rules.SetMonitorLevel(level, allReachable)
}

// raiseLevel raises the cluster's feature level. The rules retry on failure.
func (c *Coordinator) raiseLevel(ctx context.Context, to protocol.FeatureLevel) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()
	if err := c.opts.RaiseLevel(ctx, to); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Msg("failed to raise feature level")
	}
}
