package daemon

import (
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// SetTimerSlack allows the kernel to delay this process's timer wakeups by up to slack. Linux's default is 50µs.
//
// While a request is in flight, the Go runtime's sysmon thread repeatedly sleeps for 20µs, which accounts for a sixth
// of the CPU time with one request at a time. A larger slack reduces these wakeups without delaying network events. The
// tradeoff is that sysmon is also slower to hand off the processor of a goroutine blocked on disk, so a process that
// fsyncs often needs a small slack. With a single processor, every goroutine would wait for that handoff, so the
// default is kept.
//
// The call fails in cgo builds, where Go cannot reach every thread, or if the kernel rejects it. The default then
// remains, which only costs CPU time, so the error is ignored.
func SetTimerSlack(slack time.Duration) {
	if runtime.GOMAXPROCS(0) == 1 {
		return
	}
	_, _, _ = syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(slack.Nanoseconds()), 0)
}
