package understudy

import (
	"time"

	"golang.org/x/sys/unix"
)

// newSuspensionClock returns a function whose result grows by the time for which this machine is suspended. Only the
// difference of two results has a meaning. Setting the wall clock has no effect on it.
func newSuspensionClock() func() time.Duration {
	return func() time.Duration {
		var boottime, monotonic unix.Timespec
		_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &boottime) // Every kernel that Go runs on has both clocks.
		_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &monotonic)
		return time.Duration(boottime.Nano() - monotonic.Nano())
	}
}
