// Package wake has the ways in which goroutines wait for each other and for a time. A [Notifier] wakes one worker, and
// a [Signal] wakes all waiters. [Sleep] waits with a context. [Until] and [Within] align timers, so that an idle
// process wakes up less often.
package wake

import (
	"context"
	"sync"
	"time"
)

// Notifier wakes the one goroutine that receives from it. A ring is kept until the goroutine receives it, and several
// rings merge into one. So after each ring the goroutine must check for all pending work.
type Notifier chan struct{}

// NewNotifier returns a Bell that has not been rung. The zero value of Bell is not usable.
func NewNotifier() Notifier { return make(Notifier, 1) }

// Notify wakes the goroutine, now or when it next waits. It never blocks, and may be called concurrently.
func (n Notifier) Notify() {
	select {
	case n <- struct{}{}:
	default: // an earlier ring is still pending
	}
}

// Signal wakes all goroutines that wait for it, like a [sync.Cond] that can be used in a select. Its zero value is
// ready for use, and its methods may be called concurrently.
type Signal struct {
	mu   sync.Mutex // guards next
	next chan struct{}
}

// Next returns a channel that the next call of Send closes. Call it before you read the state whose changes the
// signal announces. Otherwise a change between the two is missed.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = make(chan struct{})
	}
	return s.next
}

// Send wakes all goroutines that wait. Unlike the ring of a Bell, it is not kept for later ones.
func (s *Signal) Send() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		close(s.next)
		s.next = nil
	}
}

// Sleep waits for d and returns nil. If ctx ends first, it returns the error of ctx.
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

// Until returns the time until the wall clock reaches the next multiple of every. The result is positive, and at
// most every.
//
// Waking up is the main cost of an idle process. Timers that are set with Until fire at the same moments, in all
// processes, so one wake-up serves several tasks. Correctness does not depend on the clock. If it jumps or differs
// between machines, only the moments change, and no wait becomes longer than every.
func Until(every time.Duration) time.Duration { return until(time.Now(), every) }

func until(now time.Time, every time.Duration) time.Duration {
	return every - time.Duration(now.UnixNano()%int64(every))
}

// Within aligns the timer of a task that should run after wait, but may run earlier, or up to slack later. It
// returns the time until the last multiple of every on the wall clock within wait+slack. If there is none, it
// returns wait, or 0 if wait is negative.
func Within(wait, every, slack time.Duration) time.Duration {
	return within(time.Now(), wait, every, slack)
}

func within(now time.Time, wait, every, slack time.Duration) time.Duration {
	first := until(now, every)
	if last := wait + slack; first <= last {
		return first + (last-first)/every*every
	}
	return max(0, wait)
}
