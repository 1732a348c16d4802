package memnet

import (
	"sync"
	"time"
)

// signal wakes all waiting goroutines. The network's mutex guards it.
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

// alarm wakes the one goroutine that waits in a Read, and only when it may have something to read. The
// network's mutex guards it.
//
// A signal for both ends of a connection would be simpler. But each message would then wake the sender's own
// reader too, and each wait would create a timer. That took a seventh of the CPU time of tests with whole
// daemons.
type alarm struct {
	waiting  bool
	at       time.Time // when the timer fires; zero: never
	timer    *time.Timer
	notifier chan struct{}
}

// await waits for ring, or for the time at (zero means never). It releases mu meanwhile.
func (a *alarm) await(mu *sync.Mutex, at, now time.Time) {
	if a.timer == nil {
		a.notifier = make(chan struct{}, 1)
		a.timer = time.NewTimer(time.Hour)
		a.timer.Stop()
	}
	a.waiting, a.at = true, time.Time{}
	a.ringBy(at, now)
	mu.Unlock()
	select {
	case <-a.notifier:
	case <-a.timer.C:
	}
	mu.Lock()
	a.waiting = false
	a.timer.Stop()
}

// ring ends the wait now.
func (a *alarm) ring() {
	if a.waiting {
		select {
		case a.notifier <- struct{}{}:
		default:
		}
	}
}

// ringBy ends the wait at a time (zero means never), unless it ends earlier.
func (a *alarm) ringBy(at, now time.Time) {
	switch {
	case !a.waiting || at.IsZero():
	case !at.After(now):
		a.ring()
	case a.at.IsZero() || at.Before(a.at):
		a.at = at
		a.timer.Reset(at.Sub(now))
	}
}
