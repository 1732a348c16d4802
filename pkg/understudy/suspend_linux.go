package understudy

import (
	"time"

	"golang.org/x/sys/unix"
)

// newSuspensionClock returns a clock that advances only while the machine is suspended. Only differences between
// readings are meaningful. It is unaffected by wall clock changes.
func newSuspensionClock() func() time.Duration {
	return func() time.Duration {
		var boottime, monotonic unix.Timespec
		_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &boottime) // Every kernel that Go supports has both clocks.
		_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &monotonic)
		return time.Duration(boottime.Nano() - monotonic.Nano())
	}
}
