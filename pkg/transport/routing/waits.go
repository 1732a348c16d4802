package routing

import (
	"container/list"
	"sync"
	"sync/atomic"
	"time"
)

// WaitTracker tells the source of routes when requests wait so long that a route may be stale. An open route proves
// nothing, because a deposed primary can keep accepting requests that it will never complete.
//
// The zero value is ready to use. It is safe for concurrent use, and several clients may share one.
type WaitTracker struct {
	lastTimeout atomic.Pointer[time.Time]

	mu     sync.Mutex // guards starts
	starts list.List  // the time.Time at which each request in progress began, oldest first
}

// IsStalled reports whether a request has been waiting for [StallTime], or has timed out within the last StallTime. The
// latter covers callers whose deadlines are shorter than that.
func (w *WaitTracker) IsStalled() bool {
	if last := w.lastTimeout.Load(); last != nil && time.Since(*last) < StallTime {
		return true
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.starts.Len() == 0 {
		return false
	}
	oldest, _ := w.starts.Front().Value.(time.Time)
	return time.Since(oldest) >= StallTime
}

// begin starts tracking a request. The caller must pass the result to end. Both do nothing if w is nil.
//
// It sets no timer, because that can wake another thread for every request.
func (w *WaitTracker) begin() *list.Element {
	if w == nil {
		return nil
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	return w.starts.PushBack(time.Now())
}

func (w *WaitTracker) end(start *list.Element) {
	if w == nil {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.starts.Remove(start)
}

// recordTimeout records that a request has reached its deadline. It does nothing if w is nil.
func (w *WaitTracker) recordTimeout() {
	if w != nil {
		w.lastTimeout.Store(new(time.Now()))
	}
}
