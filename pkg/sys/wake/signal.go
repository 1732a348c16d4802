package wake

import "sync"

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
