package daemon

import (
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// SetTimerSlack lets the kernel end each sleep of this process up to slack late. Linux's default is 50 µs.
//
// While a request is under way, the Go runtime's supervising thread (sysmon) sleeps for 20 µs again and again.
// With one request at a time, that takes a sixth of the CPU time. A larger slack makes these wake-ups rarer,
// and delays no network event. It has a price: if a goroutine waits for the disk, the same thread hands the
// processor to other goroutines, and it does so later. So a process that syncs often needs a small slack.
// With a single processor all goroutines would wait for that hand-over, so the default stays.
//
// Go cannot reach all threads of a program that was built with cgo. Such a program keeps the default, and so
// does one that the kernel refuses. That costs only CPU time, so the error is ignored.
func SetTimerSlack(slack time.Duration) {
	if runtime.GOMAXPROCS(0) == 1 {
		return
	}
	_, _, _ = syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(slack.Nanoseconds()), 0)
}
