package coordinator

import (
	"context"
	"math"

	"understudy.example/pkg/protocol"
)

// noteMonitorLevel gives the rules the highest feature level that all reachable monitors know, and whether all are
// reachable. The caller holds c.mu.
func (c *Coordinator) noteMonitorLevel() {
	level, allAnswer := protocol.Level(math.MaxUint32), true
	for _, m := range c.opts.Membership.Views("") {
		if m.Reachable { // This monitor always is.
			level = min(level, m.Program.Level)
		} else {
			allAnswer = false
		}
	}
	c.rules.SetMonitorLevel(level, allAnswer)
}

// raiseLevel raises the cluster's feature level. If that fails, the rules ask again.
func (c *Coordinator) raiseLevel(ctx context.Context, to protocol.Level) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()
	if err := c.opts.RaiseLevel(ctx, to); err != nil && ctx.Err() == nil {
		c.log.Warn().Err(err).Msg("feature level not raised")
	}
}
