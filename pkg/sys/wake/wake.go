// Package wake provides goroutine notification and timer helpers. A [Notifier] wakes one worker, and a [Signal] wakes
// all waiters. [Sleep] is a cancelable sleep. [Until] and [Align] align timers so that an idle process wakes less
// often.
//
// The package may import only pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package wake

import (
	"context"
	"sync"
	"time"
)

// Notifier wakes the single goroutine that receives from it. Notifications are coalesced but never lost, so the
// receiver must check for all pending work each time it wakes.
type Notifier chan struct{}

// NewNotifier returns a Notifier with no pending notification. The zero Notifier is not usable.
func NewNotifier() Notifier { return make(Notifier, 1) }

// Notify wakes the receiver, now or when it next waits. It never blocks and is safe for concurrent use.
func (n Notifier) Notify() {
	select {
	case n <- struct{}{}:
	default: // a notification is already pending
	}
}

// Signal broadcasts to all waiting goroutines, like a [sync.Cond] that can be used in a select. The zero value is ready
// to use. It is safe for concurrent use.
type Signal struct {
	mu   sync.Mutex // guards next
	next chan struct{}
}

// Next returns a channel that is closed by the next Broadcast. Call it before reading the state that the signal covers,
// or a change in between will be missed.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = make(chan struct{})
	}
	return s.next
}

// Broadcast wakes all current waiters. Unlike [Notifier.Notify], it has no effect on later ones.
func (s *Signal) Broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		close(s.next)
		s.next = nil
	}
}

// Sleep waits for d and returns nil, or returns ctx.Err() if ctx is done first.
func Sleep(ctx context.Context, d time.Duration) error {
	if d <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Until returns the time until the wall clock reaches the next multiple of interval. The result is positive and at most
// interval.
//
// Wakeups are the main cost of an idle process. Timers set with Until fire together, across all processes, so one
// wakeup serves several tasks. Correctness does not depend on the clock: if it jumps or is skewed between machines,
// only the phase changes, and no wait exceeds interval.
func Until(interval time.Duration) time.Duration { return UntilFrom(time.Now(), interval) }

// UntilFrom is like [Until], for a wall clock that reads now.
func UntilFrom(now time.Time, interval time.Duration) time.Duration {
	return interval - time.Duration(now.UnixNano()%int64(interval))
}

// Align aligns the timer of a task that should run after wait, but may run earlier, or up to slack later. It
// returns the time until the last multiple of interval on the wall clock within wait+slack. If there is none, it
// returns wait, or 0 if wait is negative.
func Align(wait, interval, slack time.Duration) time.Duration {
	return align(time.Now(), wait, interval, slack)
}

func align(now time.Time, wait, interval, slack time.Duration) time.Duration {
	first := UntilFrom(now, interval)
	if last := wait + slack; first <= last {
		return first + (last-first)/interval*interval
	}
	return max(0, wait)
}
