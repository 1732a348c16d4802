package quota

import (
	"context"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
)

// timeSlice is how much slot time one caller's requests may use before the next caller is served.
const timeSlice = time.Millisecond

// CPUSlots limits how many expensive requests run concurrently. It is safe for concurrent use.
//
// Go's scheduler gives each runnable goroutine 10ms. With hundreds of expensive requests, a heartbeat would wait for
// seconds and a healthy primary would be replaced. A request must therefore hold a [CPUSlot] for anything beyond
// trivial work, and blocks until it gets one.
//
// Each caller with waiting requests has a queue, and the queues are served round-robin. A free slot goes to the head of
// the first queue. Once a caller's requests have used a time slice, its queue moves to the back of the ring. Callers
// thus get equal time, regardless of the number and cost of their requests.
//
// A request that yields stays at the head of its own queue, so a caller's requests complete in order. If they were
// interleaved too, thousands would be partially done at the same time, each holding its memory.
type CPUSlots struct {
	mu     sync.Mutex // guards the fields below and the queues
	free   int        // 0 while any request is waiting
	queues map[Caller]*slotQueue
	ring   []*slotQueue // the same queues, in scheduling order
}

// slotQueue holds one caller's waiting requests. It is never empty.
type slotQueue struct {
	caller  Caller
	waiters []chan struct{} // each is closed to grant its request a slot
	used    time.Duration   // since the queue last moved to the back of the ring
}

// NewCPUSlots returns a CPUSlots that lets n requests run concurrently. n must be at least 1.
func NewCPUSlots(n int) *CPUSlots { return &CPUSlots{free: n, queues: map[Caller]*slotQueue{}} }

// CPUSlot is one request's permit to use a CPU. It is not safe for concurrent use.
type CPUSlot struct {
	slots     *CPUSlots
	caller    Caller
	grantedAt time.Time // when the slot was granted; zero while not held
}

// Acquire blocks until it gets a slot, which the caller must release. If ctx is done or timeout expires first, it
// returns a [problem.Error] with code Overloaded.
func (s *CPUSlots) Acquire(ctx context.Context, caller Caller, timeout time.Duration) (*CPUSlot, error) {
	slot, granted := &CPUSlot{slots: s, caller: caller}, make(chan struct{})
	s.mu.Lock()
	q := s.queueFor(caller)
	q.waiters = append(q.waiters, granted)
	s.grant()
	s.mu.Unlock()
	if err := slot.await(ctx, granted, timeout); err != nil {
		return nil, err
	}
	return slot, nil
}

// Yield lets other callers run if the time slice has expired, and then reacquires the slot. It returns the same errors
// as [CPUSlots.Acquire], after which the request must stop.
func (s *CPUSlot) Yield(ctx context.Context, timeout time.Duration) error {
	if ctx.Err() != nil {
		return canceledError()
	}
	if time.Since(s.grantedAt) < timeSlice {
		return nil
	}
	granted := make(chan struct{})
	s.slots.mu.Lock()
	q := s.slots.queueFor(s.caller)
	q.waiters = slices.Insert(q.waiters, 0, granted)
	s.releaseLocked()
	s.slots.mu.Unlock()
	return s.await(ctx, granted, timeout)
}

// Release frees the slot. It is a no-op if s is nil or the slot was already released or lost.
func (s *CPUSlot) Release() {
	if s == nil || s.grantedAt.IsZero() {
		return
	}
	s.slots.mu.Lock()
	defer s.slots.mu.Unlock()
	s.releaseLocked()
}

// releaseLocked charges the slot time to the caller and hands the slot to the next request. mu must be held.
func (s *CPUSlot) releaseLocked() {
	slots := s.slots
	if q := slots.queues[s.caller]; q != nil {
		q.used += time.Since(s.grantedAt)
		if q.used >= timeSlice {
			slots.removeFromRing(q)
			slots.ring = append(slots.ring, q)
			q.used = 0
		}
	}
	s.grantedAt = time.Time{}
	slots.free++
	slots.grant()
}

// await blocks until granted is closed. On error, the request holds no slot and is no longer queued.
func (s *CPUSlot) await(ctx context.Context, granted chan struct{}, timeout time.Duration) error {
	select {
	case <-granted: // Fast path: avoid the timer.
	default:
		timer := time.NewTimer(timeout)
		defer timer.Stop()
		select {
		case <-granted:
		case <-ctx.Done():
		case <-timer.C:
			s.slots.withdraw(s.caller, granted)
			return problem.RetryLater(problem.Overloaded,
				"expensive request timed out after waiting %s for a CPU slot: reduce concurrency",
				timeout.Round(time.Millisecond))
		}
	}
	if ctx.Err() != nil {
		s.slots.withdraw(s.caller, granted)
		return canceledError()
	}
	s.grantedAt = time.Now()
	return nil
}

func canceledError() error {
	return problem.RetryLater(problem.Overloaded, "request canceled before it completed")
}

// withdraw dequeues a request. If it was granted a slot concurrently, the slot is handed on.
func (s *CPUSlots) withdraw(caller Caller, granted chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-granted:
		s.free++
		s.grant()
	default:
		q := s.queues[caller]
		s.remove(q, slices.Index(q.waiters, granted))
	}
}

// queueFor returns caller's queue, creating it at the back of the ring if needed. mu must be held, and a request must
// be enqueued immediately.
func (s *CPUSlots) queueFor(caller Caller) *slotQueue {
	q := s.queues[caller]
	if q == nil {
		q = &slotQueue{caller: caller}
		s.queues[caller] = q
		s.ring = append(s.ring, q)
	}
	return q
}

// grant assigns free slots to waiting requests. mu must be held.
func (s *CPUSlots) grant() {
	for s.free > 0 && len(s.ring) > 0 {
		s.free--
		close(s.ring[0].waiters[0])
		s.remove(s.ring[0], 0)
	}
}

// remove deletes request i from q, and drops q if it becomes empty. mu must be held.
func (s *CPUSlots) remove(q *slotQueue, i int) {
	q.waiters = slices.Delete(q.waiters, i, i+1)
	if len(q.waiters) == 0 {
		delete(s.queues, q.caller)
		s.removeFromRing(q)
	}
}

func (s *CPUSlots) removeFromRing(q *slotQueue) {
	i := slices.Index(s.ring, q)
	s.ring = slices.Delete(s.ring, i, i+1)
}
