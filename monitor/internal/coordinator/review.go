package coordinator

import (
	"context"
	"time"

	"understudy.example/pkg/protocol"
)

// review gives a primary's changes to the rules, and calls done once for each, with its index and its refusal or nil.
// done runs in the caller's goroutine, without c.mu.
//
// The rules hold the removal of a standby until the primary has answered a reach check, which is a request on a new
// connection. Otherwise a primary with a closed port could remove every standby that could replace it. See removal.go
// in pkg/protocol/failover.
//
// The answer usually comes within milliseconds. So a held change waits here, until the time that the rules name, and is
// reviewed again after each answer. The other changes go to done at once. All changes are of one primary, so all held
// ones have the same time. Each pass subscribes to reachResponded before it asks the rules, or it could miss the answer.
func (c *Coordinator) review(ctx context.Context, changes []protocol.ChangeInSync, done func(i int, rejection error)) {
	rejections, waiting := make([]error, len(changes)), make([]int, len(changes))
	for i := range waiting {
		waiting[i] = i
	}
	for len(waiting) > 0 {
		responded := c.reachResponded.Next()
		var decided, deferred []int
		var wait time.Duration
		err := c.submit(func(now time.Time) {
			for _, i := range waiting {
				var retryUntil time.Time
				retryUntil, rejections[i] = c.rules.ReviewChange(changes[i], now)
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

// reach makes a reach check of a node, and reports an answer to the rules. With countFailure it reports a failure too.
func (c *Coordinator) reach(ctx context.Context, name, address string, countFailure bool) {
	responded := c.opts.Reaches == nil || c.opts.Reaches(ctx, address, c.assignment.Load().Settings)
	if responded || countFailure {
		c.submitOrDrop(func(now time.Time) { c.rules.Reached(name, responded, now) })
	}
	if responded {
		c.reachResponded.Send()
	}
}
