package coordinator

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
)

// review gives a primary's changes to the rules, and calls done once for each, with its index and its refusal or nil.
// A change that the rules hold may wait a moment for a reach check, and does not delay the others. done runs in the
// caller's goroutine, without c.mu.
func (c *Coordinator) review(ctx context.Context, changes []protocol.ChangeInSync, done func(i int, refusal error)) {
	refusals, waiting := make([]error, len(changes)), make([]int, len(changes))
	for i := range waiting {
		waiting[i] = i
	}
	for len(waiting) > 0 {
		answered := c.reachAnswered.Next()
		var decided, held []int
		var wait time.Duration
		err := c.submit(func(now time.Time) {
			for _, i := range waiting {
				var retryUntil time.Time
				retryUntil, refusals[i] = c.rules.ReviewChange(changes[i], now)
				if refusals[i] != nil && retryUntil.After(now) && ctx.Err() == nil {
					held, wait = append(held, i), retryUntil.Sub(now)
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
			done(i, refusals[i])
		}
		waiting = held
		if len(waiting) > 0 {
			select {
			case <-answered:
			case <-time.After(wait):
			case <-ctx.Done():
			}
		}
	}
}

// reach makes a reach check of a node, and gives an answer to the rules. A failure counts only if countFailure is set.
func (c *Coordinator) reach(ctx context.Context, name, address string, countFailure bool) {
	answered := c.opts.Reaches == nil || c.opts.Reaches(ctx, address)
	if answered || countFailure {
		c.submitOrDrop(func(now time.Time) { c.rules.Reached(name, answered, now) })
	}
	if answered {
		c.reachAnswered.Send()
	}
}
