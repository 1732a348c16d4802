// Package wake has the ways in which goroutines wait: for each other, and for a time.
package wake

import (
	"context"
	"sync"
	"time"
)

// Bell wakes one goroutine, which receives from it. A ring before the goroutine waits is kept, and several are one: so
// it looks at all that there is to do each time.
type Bell chan struct{}

// NewBell returns a bell.
func NewBell() Bell { return make(Bell, 1) }

// Ring wakes the goroutine. It never blocks.
func (b Bell) Ring() {
	select {
	case b <- struct{}{}:
	default: // it has not looked since the last ring
	}
}

// Signal wakes all goroutines that wait for it. Its zero value is ready for use, and its methods may be
// called at the same time.
type Signal struct {
	mu   sync.Mutex // guards next
	next chan struct{}
}

// Next returns a channel that the next call of Send closes. Call it before you read what the signal is
// about, so that no change is missed.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next == nil {
		s.next = make(chan struct{})
	}
	return s.next
}

// Send wakes all goroutines that wait.
func (s *Signal) Send() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.next != nil {
		close(s.next)
		s.next = nil
	}
}

// Sleep waits for d, or until ctx ends, whose error it then returns.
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

// The timers of all processes fire at the same moments: at the multiples of an interval on the wall
// clock. Waking up is the main cost of an idle process, so it pays to do several things at one moment.
//
// Correctness does not depend on the clock: if it jumps or differs between machines, only the
// moments change, and no wait becomes longer.

// Until returns the time until the next multiple of every. It is positive, and at most every.
func Until(every time.Duration) time.Duration { return until(time.Now(), every) }

func until(now time.Time, every time.Duration) time.Duration {
	return every - time.Duration(now.UnixNano()%int64(every))
}

// Within returns an aligned wait for a task that is due after wait and may run earlier. It is
// the last multiple of every before wait+slack, or wait if there is none.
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
