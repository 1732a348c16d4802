package evaluator

import (
	"time"

	"golang.org/x/sys/unix"
)

// threadClock measures the CPU time of one thread. Any thread may read it.
type threadClock int32

// currentThreadClock is pthread_getcpuclockid, which only computes the clock's ID.
func currentThreadClock() threadClock {
	const perThreadSchedulerClock = 6
	return threadClock(^unix.Gettid()<<3 | perThreadSchedulerClock)
}

func (c threadClock) read() time.Duration {
	var used unix.Timespec
	_ = unix.ClockGettime(int32(c), &used) // It fails only if the thread has exited.
	return time.Duration(used.Nano())
}
