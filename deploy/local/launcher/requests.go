package main

import (
	"time"

	"understudy.example/pkg/transport/tally"
)

// settle is how long after a change the requests are printed. Until then the monitor learns how long
// the clients have waited.
const settle = 1200 * time.Millisecond

// requests shows the page's line about the requests: below all others in a terminal, and as an event
// after each new state and after failures. hour is nil if no monitor answers.
func (s *printer) requests(hour *tally.Summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	line := ""
	if hour != nil && hour.Requests > 0 {
		line = hour.Line
		if hour.Failed > s.failed && s.due.IsZero() {
			s.due = time.Now().Add(settle)
		}
		s.failed = hour.Failed
	}
	if terminal, ok := s.w.(*footer); ok {
		terminal.show(line)
	}
	if line != "" && !s.due.IsZero() && !time.Now().Before(s.due) {
		s.due = time.Time{}
		s.print(time.Now(), line)
	}
}
