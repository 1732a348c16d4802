package etcdapi

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
)

const (
	// barrierWait bounds how long a progress request holds back later events.
	barrierWait = 2 * time.Second
	// hurry is how long a watch waits for an event while others wait for it.
	hurry = 10 * time.Millisecond
)

// barrier is a progress request that waits until all watches of the stream have come to a revision.
// None sends later events before that. So the answer is true for each of them: it has sent all
// events up to this revision, and none after it.
type barrier struct {
	at    kv.Revision
	over  chan struct{} // closed when the request was answered, or given up
	timer *time.Timer
}

// progress handles a progress request.
func (s *watches) progress() error {
	now, err := s.present()
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil {
		return nil // one answer is enough
	}
	b := &barrier{at: max(now, s.newest), over: make(chan struct{})}
	b.timer = time.AfterFunc(barrierWait, func() { // etcd does not promise an answer either
		s.mu.Lock()
		defer s.mu.Unlock()
		s.lift(b)
	})
	s.barrier = b
	for _, w := range s.byID {
		w.wake()
	}
	s.passBarrier()
	return nil
}

// lift ends a barrier. mu is held.
func (s *watches) lift(b *barrier) {
	if s.barrier == b {
		s.barrier = nil
		b.timer.Stop()
		close(b.over)
	}
}

// passBarrier answers the progress request if all watches have come far enough. mu is held.
func (s *watches) passBarrier() {
	b := s.barrier
	if b == nil {
		return
	}
	for _, w := range s.byID {
		if w.at < b.at {
			return
		}
	}
	s.lift(b)
	s.newest = max(s.newest, b.at)
	if err := s.send(&pb.WatchResponse{WatchId: noWatch}, b.at); err != nil {
		s.fail(err)
	}
}

// awaitBarrier holds back an event that is after the barrier. mu is held, and given up meanwhile.
func (s *watches) awaitBarrier(w *watch, at kv.Revision) {
	for s.barrier != nil && at > s.barrier.at && w.ctx.Err() == nil {
		w.at = max(w.at, at-1)
		over := s.barrier.over
		if s.passBarrier(); s.barrier == nil {
			return
		}
		s.mu.Unlock()
		select {
		case <-over:
		case <-w.ctx.Done():
		}
		s.mu.Lock()
	}
}

// patience returns how long a watch may wait for its next event: only briefly if a progress request
// waits for it.
func (s *watches) patience(w *watch) (context.Context, time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.barrier != nil && w.at < s.barrier.at {
		return w.ctx, hurry
	}
	if w.calm.Err() != nil {
		w.calm, w.wake = context.WithCancel(w.ctx)
	}
	return w.calm, quiet
}
