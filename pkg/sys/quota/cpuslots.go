package quota

import (
	"context"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
)

// timeSlice is how long the requests of one caller may use turns before those of the next caller do.
const timeSlice = time.Millisecond

// CPUSlots lets only a few costly requests use the processors at a time. Its methods may be called concurrently.
//
// Go's scheduler gives each runnable goroutine 10 ms. With hundreds of costly requests, a heartbeat would wait for
// seconds, and a healthy primary would be replaced. So a request needs a [CPUSlot] for all but a little work, and is
// blocked while it waits for one.
//
// Each caller with waiting requests has a line, and the lines form a ring. A free turn goes to the first request of the
// first line. When the requests of a caller have used turns for a time slice, its line goes to the end of the ring. So
// callers get equal time, however many requests they have, and however costly those are.
//
// A request that yields its turn stays first in its own line. So the requests of one caller end one after the other.
// If they took turns too, thousands would be half done at once, and each would hold its memory.
type CPUSlots struct {
	mu     sync.Mutex // guards the fields below, and the lines
	free   int        // is 0 while any request waits
	queues map[Caller]*slotQueue
	ring   []*slotQueue // the same lines, in the order in which they get turns
}

// slotQueue has the waiting requests of one caller. It is never empty.
type slotQueue struct {
	caller  Caller
	waiting []chan struct{} // a channel is closed to give its request a turn
	used    time.Duration   // since the line last went to the end of the ring
}

// NewCPUSlots returns a Turns that lets n requests work at a time. n must be at least 1.
func NewCPUSlots(n int) *CPUSlots { return &CPUSlots{free: n, queues: map[Caller]*slotQueue{}} }

// CPUSlot is the right of one request to use a processor. Its methods must not be called concurrently.
type CPUSlot struct {
	slots  *CPUSlots
	caller Caller
	since  time.Time // when the request got the turn; zero while it has none
}

// Acquire waits for a turn, which the request must release. If ctx ends or the timeout passes first, it returns a
// [problem.Error] with the code Overloaded.
func (t *CPUSlots) Acquire(ctx context.Context, caller Caller, timeout time.Duration) (*CPUSlot, error) {
	slot, granted := &CPUSlot{slots: t, caller: caller}, make(chan struct{})
	t.mu.Lock()
	l := t.queueOf(caller)
	l.waiting = append(l.waiting, granted)
	t.grant()
	t.mu.Unlock()
	if err := slot.await(ctx, granted, timeout); err != nil {
		return nil, err
	}
	return slot, nil
}

// Yield lets other callers work if the time slice is over, and waits for the next turn. The errors are those of
// [CPUSlots.Acquire]. After one, the request must stop its work.
func (t *CPUSlot) Yield(ctx context.Context, timeout time.Duration) error {
	if ctx.Err() != nil {
		return canceledError()
	}
	if time.Since(t.since) < timeSlice {
		return nil
	}
	granted := make(chan struct{})
	t.slots.mu.Lock()
	l := t.slots.queueOf(t.caller)
	l.waiting = slices.Insert(l.waiting, 0, granted)
	t.releaseLocked()
	t.slots.mu.Unlock()
	return t.await(ctx, granted, timeout)
}

// Release passes the turn on. It does nothing if t is nil, or was released or lost before.
func (t *CPUSlot) Release() {
	if t == nil || t.since.IsZero() {
		return
	}
	t.slots.mu.Lock()
	defer t.slots.mu.Unlock()
	t.releaseLocked()
}

// releaseLocked counts the time of the turn for its caller, and passes the turn on. mu is held.
func (t *CPUSlot) releaseLocked() {
	all := t.slots
	if l := all.queues[t.caller]; l != nil {
		l.used += time.Since(t.since)
		if l.used >= timeSlice {
			all.leaveRing(l)
			all.ring = append(all.ring, l)
			l.used = 0
		}
	}
	t.since = time.Time{}
	all.free++
	all.grant()
}

// await waits until granted is closed. If it returns an error, the request has neither a turn nor a place in its line.
func (t *CPUSlot) await(ctx context.Context, granted chan struct{}, timeout time.Duration) error {
	select {
	case <-granted: // The usual case needs no timer.
	default:
		timer := time.NewTimer(timeout)
		defer timer.Stop()
		select {
		case <-granted:
		case <-ctx.Done():
		case <-timer.C:
			t.slots.withdraw(t.caller, granted)
			return problem.RetryLater(problem.Overloaded,
				"expensive request timed out after waiting %s for a CPU slot: reduce concurrency",
				timeout.Round(time.Millisecond))
		}
	}
	if ctx.Err() != nil {
		t.slots.withdraw(t.caller, granted)
		return canceledError()
	}
	t.since = time.Now()
	return nil
}

func canceledError() error {
	return problem.RetryLater(problem.Overloaded, "request canceled before it completed")
}

// withdraw takes a request out of its line. If it has just got a turn, that is passed on.
func (t *CPUSlots) withdraw(caller Caller, granted chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	select {
	case <-granted:
		t.free++
		t.grant()
	default:
		l := t.queues[caller]
		t.remove(l, slices.Index(l.waiting, granted))
	}
}

// queueOf returns the line of a caller, or a new one at the end of the ring. A request must join it at once. mu is held.
func (t *CPUSlots) queueOf(caller Caller) *slotQueue {
	l := t.queues[caller]
	if l == nil {
		l = &slotQueue{caller: caller}
		t.queues[caller] = l
		t.ring = append(t.ring, l)
	}
	return l
}

// grant gives the free turns to waiting requests. mu is held.
func (t *CPUSlots) grant() {
	for t.free > 0 && len(t.ring) > 0 {
		t.free--
		close(t.ring[0].waiting[0])
		t.remove(t.ring[0], 0)
	}
}

// remove takes request i out of a line, and drops the line if it was the last one. mu is held.
func (t *CPUSlots) remove(l *slotQueue, i int) {
	l.waiting = slices.Delete(l.waiting, i, i+1)
	if len(l.waiting) == 0 {
		delete(t.queues, l.caller)
		t.leaveRing(l)
	}
}

func (t *CPUSlots) leaveRing(l *slotQueue) {
	i := slices.Index(t.ring, l)
	t.ring = slices.Delete(t.ring, i, i+1)
}
