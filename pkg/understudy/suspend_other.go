//go:build !linux

package understudy

import "time"

// newSuspensionClock returns a function whose result grows by the time for which this machine is suspended. It compares
// the wall clock with the monotonic one. So a wall clock that is set forward looks the same, and can end a lock early.
func newSuspensionClock() func() time.Duration {
	start := time.Now()
	return func() time.Duration {
		now := time.Now()
		return now.Round(0).Sub(start.Round(0)) - now.Sub(start)
	}
}
