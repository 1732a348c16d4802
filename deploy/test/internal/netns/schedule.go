package netns

import (
	"container/heap"
	"sync"
	"sync/atomic"
	"time"
)

// schedule runs delayed tasks in deadline order. Tasks with the same deadline run in submission order.
type schedule struct {
	isPrecise atomic.Bool // see [Network.UsePreciseDelays]

	mu    sync.Mutex // guards the fields below
	queue queue
	count int

	changed chan struct{} // signals that the queue may have a new head
	closing chan struct{}
	done    chan struct{}
}

// task is a scheduled function.
type task struct {
	due time.Time
	seq int
	do  func()
}

func newSchedule() *schedule {
	s := &schedule{changed: make(chan struct{}, 1), closing: make(chan struct{}), done: make(chan struct{})}
	go s.run() // exits on close
	return s
}

// after schedules do to run after d. Tasks still pending at close are discarded.
func (s *schedule) after(d time.Duration, do func()) {
	s.mu.Lock()
	s.count++
	heap.Push(&s.queue, task{time.Now().Add(d), s.count, do})
	s.mu.Unlock()
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

func (s *schedule) close() {
	close(s.closing)
	<-s.done
}

func (s *schedule) run() {
	defer close(s.done)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		if next := s.runDue(); next > 0 {
			if s.isPrecise.Load() && sleepPrecisely(next) == nil {
				continue
			}
			timer.Reset(next)
		}
		select {
		case <-timer.C:
		case <-s.changed:
		case <-s.closing:
			return
		}
	}
}

// runDue runs all due tasks and returns the time until the next one, or 0 if there is none.
func (s *schedule) runDue() time.Duration {
	for {
		s.mu.Lock()
		if s.queue.Len() == 0 {
			s.mu.Unlock()
			return 0
		}
		if wait := time.Until(s.queue[0].due); wait > 0 {
			s.mu.Unlock()
			return wait
		}
		t := heap.Pop(&s.queue).(task)
		s.mu.Unlock()
		t.do()
	}
}

// queue is a heap of tasks, the earliest first.
type queue []task

func (q queue) Len() int { return len(q) }

func (q queue) Less(i, j int) bool {
	if !q[i].due.Equal(q[j].due) {
		return q[i].due.Before(q[j].due)
	}
	return q[i].seq < q[j].seq
}

func (q queue) Swap(i, j int) { q[i], q[j] = q[j], q[i] }

// Push implements [heap.Interface].
func (q *queue) Push(x any) { *q = append(*q, x.(task)) }

// Pop implements [heap.Interface].
func (q *queue) Pop() any {
	last := (*q)[len(*q)-1]
	(*q)[len(*q)-1] = task{}
	*q = (*q)[:len(*q)-1]
	return last
}
