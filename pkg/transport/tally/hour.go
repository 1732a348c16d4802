package tally

import (
	"fmt"
	"strconv"
	"sync"
	"time"

	"understudy.example/pkg/transport/wire"
)

const (
	// hourSeconds is how many seconds an [Hour] keeps.
	hourSeconds = 3600
	// maxSteps is the most steps that a [Summary] has.
	maxSteps = 120
)

// Hour adds up the reports of all processes, for each second of the last hour. It takes 113 KiB. Its methods may be
// called concurrently.
type Hour struct {
	start time.Time

	mu      sync.Mutex          // guards the fields below
	buckets [hourSeconds]bucket // a ring, indexed by the number of the second
	reports map[string]report   // the last one of each process
}

// bucket has the requests of one second. It is reset when it is needed for another second.
type bucket struct {
	second int64 // counted from Hour.began
	Count
}

// report has the totals that a process has reported. The next report counts only with what it adds to them.
type report struct {
	responded uint64
	wire.Waits
	receivedAt int64 // a second, counted from Hour.began
}

// NewHour returns an hour that begins now.
func NewHour() *Hour { return &Hour{start: time.Now(), reports: map[string]report{}} }

// now returns the number of the present second.
func (h *Hour) now() int64 { return int64(time.Since(h.start) / time.Second) }

// AddReport adds what is new in the report of a process. answered is how many requests its replicas have answered since its
// start. Reports may be lost, repeated or reordered. The first report of a process adds nothing, because its totals may
// be older than the hour.
func (h *Hour) AddReport(process string, responded uint64, w wire.Waits) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	last, known := h.reports[process]
	switch {
	case !known:
		h.evictStale(now)
		last = report{responded: responded, Waits: w}
	case last.Run != w.Run:
		last = report{} // The process has restarted, and counts from zero.
	case responded < last.responded || w.Failed < last.Failed || w.Second < last.Second:
		return // The report is older than the last one. A heartbeat can overtake the answer to a probe.
	}
	failed := w.Failed - last.Failed
	h.add(now, Count{Requests: responded - last.responded + failed, Failed: failed})

	// A report repeats the durations of earlier seconds. These must not be added again: the seconds of two processes
	// begin at different moments, so a repetition could land in the next bucket.
	elapsed := w.Second - last.Second
	for ago, us := range w.LongestUS {
		agoInLast := int64(ago) - elapsed
		if agoInLast >= 0 && agoInLast <= int64(ago) && us <= last.LongestUS[agoInLast] {
			w.LongestUS[ago] = last.LongestUS[agoInLast]
			continue
		}
		h.add(max(0, now-int64(ago)), Count{LongestUS: us})
	}
	h.reports[process] = report{responded: responded, Waits: w, receivedAt: now}
}

// add adds c to the bucket of a recent second. mu must be held.
func (h *Hour) add(second int64, c Count) {
	b := &h.buckets[second%hourSeconds]
	if b.second != second {
		*b = bucket{second: second}
	}
	b.add(c)
}

// evictStale drops the processes that have not reported for an hour. mu must be held.
func (h *Hour) evictStale(now int64) {
	for process, last := range h.reports {
		if now-last.receivedAt > hourSeconds {
			delete(h.reports, process)
		}
	}
}

// During returns the requests that ended between two times, and some from the seconds beside them: the seconds of two
// processes begin at different moments. known is false if the hour does not go back to from.
func (h *Hour) During(from, to time.Time) (count Count, known bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// The times are taken relative to the present, because the wall clock may have been set since the hour began.
	age := time.Since(h.start)
	first, last := age-time.Since(from), age-time.Since(to)
	if first < max(0, age-time.Hour) {
		return Count{}, false
	}
	for second := max(0, int64(first/time.Second)-1); second <= int64(min(last, age)/time.Second); second++ {
		if b := &h.buckets[second%hourSeconds]; b.second == second {
			count.add(b.Count)
		}
	}
	return count, true
}

// Summary is an [Hour] in the form in which it is displayed.
type Summary struct {
	// Count is the total of all steps.
	Count
	// Line is that total as text.
	Line string `json:"line"`
	// Reports has a line for each user whose programs have reported failed or slow requests. See [Reports].
	Reports []string `json:"reports,omitempty"`
	// Seconds is the time that the summary covers: an hour, or less if the monitor has started since.
	Seconds int64 `json:"seconds"`
	// Steps divide that time, the oldest first. The last step has not ended yet.
	Steps []Count `json:"steps"`
	// StepSeconds is the length of a step. It grows from 1 to 30 with the time that is covered.
	StepSeconds int64 `json:"step_seconds"`
	// Now is the time on the monitor's clock, which also dates the events of the cluster's history.
	Now time.Time `json:"now"`
	// End is when the last step will end, on that clock.
	End time.Time `json:"end"`
}

// Summary returns the requests of the last hour.
func (h *Hour) Summary() Summary {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	s := Summary{Now: time.Now(), Seconds: min(now+1, hourSeconds), StepSeconds: stepSeconds(now)}
	// Steps begin at multiples of their length, so that a step which has ended no longer changes.
	lastStep := now / s.StepSeconds
	s.End = s.Now.Add(time.Duration((lastStep+1)*s.StepSeconds)*time.Second - time.Since(h.start))
	firstStep := max(0, lastStep-maxSteps+1)
	s.Steps = make([]Count, lastStep-firstStep+1)
	for i := range h.buckets {
		b := &h.buckets[i]
		if step := b.second / s.StepSeconds; step >= firstStep {
			s.Steps[step-firstStep].add(b.Count)
			s.add(b.Count)
		}
	}
	s.Line = s.Count.Text()
	return s
}

// stepSeconds returns the shortest length of a step with which maxSteps cover the time up to the second now, or an hour.
func stepSeconds(now int64) int64 {
	for _, seconds := range []int64{1, 5, 15} {
		if now < maxSteps*seconds {
			return seconds
		}
	}
	return hourSeconds / maxSteps
}

// Count describes the requests of a period.
type Count struct {
	Requests  uint64 `json:"requests"` // answered or failed
	Failed    uint64 `json:"failed,omitempty"`
	LongestUS uint32 `json:"longest_us,omitempty"` // the duration of the longest request, in microseconds
}

func (c *Count) add(more Count) {
	c.Requests += more.Requests
	c.Failed += more.Failed
	c.LongestUS = max(c.LongestUS, more.LongestUS)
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
	return fmt.Sprintf("%s %s, %s failed, longest %s ms",
		withCommas(c.Requests), noun, withCommas(c.Failed), withCommas(milliseconds(c.LongestUS)))
}

// WaitText returns a clause such as "clients waited at most 74 ms", for the requests around a change of the primary.
func (c Count) WaitText() string {
	text := "clients waited at most " + withCommas(milliseconds(c.LongestUS)) + " ms"
	switch c.Failed {
	case 0:
		return text
	case 1:
		return text + ", and 1 request failed"
	}
	return text + ", and " + withCommas(c.Failed) + " requests failed"
}

// LongestMS returns the duration of the longest request in milliseconds, rounded up.
func (c Count) LongestMS() int64 { return int64(milliseconds(c.LongestUS)) }

// milliseconds converts microseconds, and rounds up.
func milliseconds(us uint32) uint64 { return (uint64(us) + 999) / 1000 }

// withCommas returns a number with commas between the thousands.
func withCommas(n uint64) string {
	if n < 1000 {
		return strconv.FormatUint(n, 10)
	}
	return fmt.Sprintf("%s,%03d", withCommas(n/1000), n%1000)
}
