//go:build !linux

package evaluator

import "time"

// threadClock stands still, because only Linux lets one thread read the CPU time of another.
type threadClock struct{}

func currentThreadClock() threadClock { return threadClock{} }

func (threadClock) read() time.Duration { return 0 }
