package evaluator

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"time"
)

// A program that loops without spending steps would hang the writer forever. Nobody deposes a primary that has no standby,
// and a goroutine cannot be stopped, so the process exits instead. It then declines offers after its restart.
//
// The limit is on the thread's CPU time, which neither a paused machine nor other work can use up.
const (
	maxCPUTime = 5 * time.Second
	// cpuCheckInterval is also how long work runs before its CPU time begins to count.
	cpuCheckInterval = time.Second
)

// limitCPUTime exits the process if the calling goroutine uses [maxCPUTime] before it calls stop.
func limitCPUTime() (stop func()) {
	return watchCPUTime(maxCPUTime, cpuCheckInterval, func() {
		debug.SetTraceback("all") // The loop is in another goroutine.
		panic(fmt.Sprintf("a Redis command has used %s of CPU time in the primary: please report this bug", maxCPUTime))
	})
}

// watchCPUTime calls onLimit from another goroutine if the calling one exceeds limit before it calls stop.
func watchCPUTime(limit, interval time.Duration, onLimit func()) (stop func()) {
	runtime.LockOSThread()
	clock := currentThreadClock()
	stopped := make(chan struct{})

	timer := time.AfterFunc(interval, func() {
		for start := clock.read(); ; {
			used := clock.read() - start // Once the work has stopped, the thread runs other goroutines.
			select {
			case <-stopped:
				return
			case <-time.After(interval):
			}

			if used >= limit {
				onLimit()
				return
			}
		}
	})

	return func() {
		timer.Stop()
		close(stopped)
		runtime.UnlockOSThread()
	}
}
