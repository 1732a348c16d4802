package reroute

import (
	"sync/atomic"
	"time"
)

// WaitTracker tells the source of routes when requests wait so long that a route may be stale. An open route proves
// nothing, because a deposed primary can keep accepting requests that it will never complete.
//
// The zero value is ready to use. It is safe for concurrent use, and several clients may share one.
type WaitTracker struct {
	overdue     atomic.Int64 // requests in progress for longer than StallTime
	lastTimeout atomic.Pointer[time.Time]
}

// IsStalled reports whether a request has been waiting for [StallTime], or has timed out within the last StallTime. The
// latter covers callers whose deadlines are shorter than that.
func (w *WaitTracker) IsStalled() bool {
	last := w.lastTimeout.Load()
	return w.overdue.Load() > 0 || (last != nil && time.Since(*last) < StallTime)
}

// begin starts tracking a request. The caller must pass the result to end. Both do nothing if w is nil.
func (w *WaitTracker) begin() *time.Timer {
	if w == nil {
		return nil
	}
	return time.AfterFunc(StallTime, func() { w.overdue.Add(1) })
}

func (w *WaitTracker) end(timer *time.Timer) {
	if w == nil {
		return
	}
	if wasPending := timer.Stop(); !wasPending {
		w.overdue.Add(-1)
	}
}

// recordTimeout records that a request has reached its deadline. It does nothing if w is nil.
func (w *WaitTracker) recordTimeout() {
	if w != nil {
		w.lastTimeout.Store(new(time.Now()))
	}
}
