package etcdapi

import (
	"container/list"
	"context"
	"sync"
	"time"
)

const (
	// maxStrangers bounds the calls of clients that have not logged in, for all of them together. Each
	// can hold a message of [maxRequest].
	maxStrangers = 100
	// strangerTimeout is how long such a call may take.
	strangerTimeout = 5 * time.Second
)

// strangers are the calls that are under way without a login. A new one ends the oldest at the limit:
// clients whose messages never end keep no other client from its login.
type strangers struct {
	mu    sync.Mutex
	calls list.List // of context.CancelFunc, the oldest first
}

// enter returns a context that ends when the call must give way. It ends with ctx at the latest.
func (s *strangers) enter(ctx context.Context) context.Context {
	ctx, cancel := context.WithTimeout(ctx, strangerTimeout)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls.Len() >= maxStrangers {
		oldest := s.calls.Remove(s.calls.Front()).(context.CancelFunc)
		oldest()
	}
	place := s.calls.PushBack(cancel)
	context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.calls.Remove(place) // no effect if it has given way
	})
	return ctx
}
