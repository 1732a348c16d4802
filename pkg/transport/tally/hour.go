package tally

import (
	"fmt"
	"strconv"
	"sync"
	"time"

	"understudy.example/pkg/transport/wire"
)

// kept is how many seconds an [Hour] has.
const kept = 3600

// Count is what happened in some time.
type Count struct {
	Requests  uint64 `json:"requests"` // answered or failed
	Failed    uint64 `json:"failed,omitempty"`
	LongestUS uint32 `json:"longest_us,omitempty"`
}

func (c *Count) add(more Count) {
	c.Requests += more.Requests
	c.Failed += more.Failed
	c.LongestUS = max(c.LongestUS, more.LongestUS)
}

// Hour has the requests of all processes for each second of the last hour, in 113 KiB. Its methods may
// be called concurrently.
type Hour struct {
	began time.Time

	mu      sync.Mutex // guards the fields below
	seconds [kept]second
	sources map[string]source
}

// second is an element of the ring. It is replaced when its place is needed, an hour later.
type second struct {
	number int64 // since began
	Count
}

// source is the most that a process has reported.
type source struct {
	answered uint64
	wire.Waits
	heard int64 // the second of its last report
}

// NewHour returns an hour that begins now.
func NewHour() *Hour { return &Hour{began: time.Now(), sources: map[string]source{}} }

func (h *Hour) now() int64 { return int64(time.Since(h.began) / time.Second) }

// Hear adds what is new in the report of a process. answered is how many requests its replicas have
// answered since its start. The first report of a process adds nothing: it may tell of any time.
func (h *Hour) Hear(process string, answered uint64, w wire.Waits) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	before, known := h.sources[process]
	switch {
	case !known:
		h.forget(now)
		before = source{answered: answered, Waits: w}
	case before.Run != w.Run:
		before = source{}
	case answered < before.answered || w.Failed < before.Failed || w.Second < before.Second:
		return // a probe's answer was overtaken by a heartbeat
	}
	failed := w.Failed - before.Failed
	h.add(now, Count{Requests: answered - before.answered + failed, Failed: failed})
	for ago, us := range w.LongestUS {
		if i := int64(ago) - (w.Second - before.Second); i >= 0 && i <= int64(ago) && us <= before.LongestUS[i] {
			w.LongestUS[ago] = before.LongestUS[i]
			continue // the seconds of two processes begin at different times: a repetition could count in the next one
		}
		h.add(max(0, now-int64(ago)), Count{LongestUS: us})
	}
	h.sources[process] = source{answered, w, now}
}

// add counts in one of the last seconds. h.mu is held.
func (h *Hour) add(number int64, c Count) {
	s := &h.seconds[number%kept]
	if s.number != number {
		*s = second{number: number}
	}
	s.add(c)
}

// forget drops the processes that have not reported for an hour. h.mu is held.
func (h *Hour) forget(now int64) {
	for name, s := range h.sources {
		if now-s.heard > kept {
			delete(h.sources, name)
		}
	}
}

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
