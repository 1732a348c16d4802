//go:build !linux

package understudy

import "time"

// newSuspensionClock returns a clock that advances while the machine is suspended. It compares the wall clock with the
// monotonic clock, so a forward wall clock jump looks like a suspension and can cause a lock to be lost early.
func newSuspensionClock() func() time.Duration {
	start := time.Now()
	return func() time.Duration {
		now := time.Now()
		return now.Round(0).Sub(start.Round(0)) - now.Sub(start)
	}
}
