package tally

import (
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
