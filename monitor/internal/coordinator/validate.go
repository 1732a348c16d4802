package coordinator

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
)

// validateChanges submits a primary's changes to the rules, and calls done once per change with its index and its
// rejection, if any. done runs in the caller's goroutine without c.mu held.
//
// The rules defer a standby's removal until the primary passes a reachability check, which is a request on a new
// connection. Otherwise an unreachable primary could remove every standby able to replace it. See removal.go in
// monitor/failover.
//
// The check usually completes within milliseconds, so a deferred change waits here until the deadline set by the rules,
// and is validated again after each successful check. Other changes complete immediately. All changes come from one
// primary, so the deferred ones share a deadline. Each pass subscribes to nodeReachable before consulting the rules,
// to avoid a lost wakeup.
func (c *Coordinator) validateChanges(
	ctx context.Context, changes []protocol.ChangeInSync, done func(i int, rejection error),
) {
	rejections, waiting := make([]error, len(changes)), make([]int, len(changes))
	for i := range waiting {
		waiting[i] = i
	}

	for len(waiting) > 0 {
		responded := c.nodeReachable.Next()
		var decided, deferred []int
		var wait time.Duration
		err := c.submit(func(now time.Time) {
			for _, i := range waiting {
				var retryUntil time.Time
				retryUntil, rejections[i] = c.rules.ValidateChange(changes[i], now)
				if rejections[i] != nil && retryUntil.After(now) && ctx.Err() == nil {
					deferred = append(deferred, i)
					wait = retryUntil.Sub(now)
				} else {
					decided = append(decided, i)
				}
			}
		})
		if err != nil {
			for _, i := range waiting {
				done(i, err)
			}
			return
		}

		for _, i := range decided {
			done(i, rejections[i])
		}

		waiting = deferred
		if len(waiting) > 0 {
			select {
			case <-responded:
			case <-time.After(wait):
			case <-ctx.Done():
			}
		}
	}
}

// checkReachability checks a node's reachability and reports success to the rules. It reports failure only if
// countFailure is set.
func (c *Coordinator) checkReachability(ctx context.Context, name, address string, countFailure bool) {
	responded := c.opts.CheckReachable == nil || c.opts.CheckReachable(ctx, address, c.assignment.Load().Settings)
	if responded || countFailure {
		c.submitOrDrop(func(now time.Time) { c.rules.HandleReachabilityResult(name, responded, now) })
	}
	if responded {
		c.nodeReachable.Broadcast()
	}
}
