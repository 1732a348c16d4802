// Package wake has the ways in which goroutines wait: for each other, and for a time.
package wake

import (
	"context"
	"time"
)

// Bell wakes one goroutine, which receives from it. A ring before the goroutine waits is kept, and several are one: so
// it looks at all that there is to do each time.
type Bell chan struct{}

// NewBell returns a bell.
func NewBell() Bell { return make(Bell, 1) }

// Ring wakes the goroutine. It never blocks.
func (b Bell) Ring() {
	select {
	case b <- struct{}{}:
	default: // it has not looked since the last ring
	}
}

// Sleep waits for d, or until ctx ends, whose error it then returns.
func Sleep(ctx context.Context, d time.Duration) error {
	if d <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
