package tally

import (
	"fmt"
	"strconv"
	"time"
)

// steps is the most that a [Summary] has.
const steps = 120

// Summary is an [Hour] for people.
type Summary struct {
	Count
	Line    string `json:"line"`    // the count as text
	Seconds int64  `json:"seconds"` // that it covers: an hour, or less after the monitor's start
	// Steps divide that time, the oldest first. The last one has not ended yet. They are the longer,
	// the more time there is.
	Steps       []Count   `json:"steps"`
	StepSeconds int64     `json:"step_seconds"`
	Now         time.Time `json:"now"` // on the monitor's clock, as the times in the history
}

// Summary returns the last hour.
func (h *Hour) Summary() Summary {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	s := Summary{Now: time.Now()}
	for _, s.StepSeconds = range []int64{1, 5, 15, kept / steps} {
		if now < steps*s.StepSeconds {
			break
		}
	}
	// Steps begin at multiples of their length, so that one which has ended no longer changes.
	first := max(0, now/s.StepSeconds-steps+1)
	s.Steps, s.Seconds = make([]Count, now/s.StepSeconds-first+1), min(now+1, kept)
	for i := range h.seconds {
		if one := &h.seconds[i]; one.number/s.StepSeconds >= first {
			s.Steps[one.number/s.StepSeconds-first].add(one.Count)
			s.add(one.Count)
		}
	}
	s.Line = s.Count.Text()
	return s
}

// Text returns a line such as "12,431 requests, 0 failed, longest 74 ms". The time is rounded up.
func (c Count) Text() string {
	if c.Requests == 0 {
		return "no requests"
	}
	noun := "requests"
	if c.Requests == 1 {
		noun = "request"
	}
	return fmt.Sprintf("%s %s, %s failed, longest %s ms", grouped(c.Requests), noun, grouped(c.Failed), grouped((uint64(c.LongestUS)+999)/1000))
}

// grouped returns a number with commas between the thousands.
func grouped(n uint64) string {
	if n < 1000 {
		return strconv.FormatUint(n, 10)
	}
	return fmt.Sprintf("%s,%03d", grouped(n/1000), n%1000)
}
