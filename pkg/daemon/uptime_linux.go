package daemon

import (
	"time"

	"golang.org/x/sys/unix"
)

// Uptime returns the time since the machine booted. Unlike Go's monotonic clock, it includes time spent suspended.
func Uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // Every kernel that Go supports has this clock.
	return time.Duration(now.Nano())
}
