package memnet

import (
	"sync"
	"time"
)

// signal is a channel-based condition variable. It is guarded by the network's mutex.
type signal struct{ ch chan struct{} }

func (s *signal) wait() <-chan struct{} {
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

func (s *signal) broadcast() {
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}

// alarm wakes the single goroutine blocked in Read, and only when data may be available. It is guarded by the network's
// mutex.
//
// One signal for both endpoints would be simpler, but every message would then also wake the sender's reader, and every
// wait would allocate a timer. That accounted for a seventh of the CPU time in tests that run entire daemons.
type alarm struct {
	waiting  bool
	at       time.Time // when the timer fires; zero means never
	timer    *time.Timer
	notifier chan struct{}
}

// await blocks until notify is called or time at is reached (zero means never). It releases mu while blocked.
func (a *alarm) await(mu *sync.Mutex, at, now time.Time) {
	if a.timer == nil {
		a.notifier = make(chan struct{}, 1)
		a.timer = time.NewTimer(time.Hour)
		a.timer.Stop()
	}
	a.waiting, a.at = true, time.Time{}
	a.notifyBy(at, now)
	mu.Unlock()
	select {
	case <-a.notifier:
	case <-a.timer.C:
	}
	mu.Lock()
	a.waiting = false
	a.timer.Stop()
}

// notify wakes the waiter immediately.
func (a *alarm) notify() {
	if a.waiting {
		select {
		case a.notifier <- struct{}{}:
		default:
		}
	}
}

// notifyBy wakes the waiter no later than at. A zero time has no effect.
func (a *alarm) notifyBy(at, now time.Time) {
	switch {
	case !a.waiting || at.IsZero():
	case !at.After(now):
		a.notify()
	case a.at.IsZero() || at.Before(a.at):
		a.at = at
		a.timer.Reset(at.Sub(now))
	}
}
