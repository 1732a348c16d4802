package requeststats

import (
	"fmt"
	"maps"
	"strconv"
	"sync"
	"time"

	"understudy.example/pkg/transport/wire"
)

const (
	// hourSeconds is the number of seconds that an [Hour] retains.
	hourSeconds = 3600
	// maxSteps is the maximum number of steps in a [Summary].
	maxSteps = 120
)

// Hour aggregates the reports of all processes into per-second buckets for the last hour. It occupies 113 KiB and is
// safe for concurrent use.
type Hour struct {
	start time.Time

	mu      sync.Mutex          // guards the fields below
	buckets [hourSeconds]bucket // ring buffer indexed by second
	reports map[string]report   // latest report from each process
}

// bucket counts the requests of one second. It is reset when reused for a later second.
type bucket struct {
	second int64 // since Hour.start
	Count
}

// report holds a process's cumulative totals, against which the delta of its next report is computed.
type report struct {
	served uint64
	wire.RequestStats
	receivedAt int64 // seconds since Hour.start
}

// NewHour returns an Hour that starts now.
func NewHour() *Hour { return &Hour{start: time.Now(), reports: map[string]report{}} }

// now returns the number of whole seconds since start.
func (h *Hour) now() int64 { return int64(time.Since(h.start) / time.Second) }

// AddReport adds the delta between a process's report and its previous one. served is the number of requests that
// its replicas have served since it started. Reports may be lost, duplicated or reordered. A process's first report
// only sets the baseline, because its totals may predate the hour.
func (h *Hour) AddReport(process string, served uint64, w wire.RequestStats) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	last, known := h.reports[process]
	switch {
	case !known:
		h.evictStale(now)
		last = report{served: served, RequestStats: w}
	case last.RunID != w.RunID:
		last = report{} // The process has restarted and counts from zero.
	case served < last.served || w.Failed < last.Failed || w.Second < last.Second:
		return // Stale report: a heartbeat can overtake a probe response.
	}
	failed := w.Failed - last.Failed
	h.add(now, Count{Requests: served - last.served + failed, Failed: failed})

	// A report repeats the latencies of earlier seconds. Do not add them twice, because second boundaries differ
	// between processes, so a duplicate could land in the next bucket.
	elapsed := w.Second - last.Second
	for age, us := range w.LongestUS {
		previousAge := int64(age) - elapsed
		if previousAge >= 0 && previousAge <= int64(age) && us <= last.LongestUS[previousAge] {
			w.LongestUS[age] = last.LongestUS[previousAge]
			continue
		}
		h.add(max(0, now-int64(age)), Count{LongestUS: us})
	}
	h.reports[process] = report{served: served, RequestStats: w, receivedAt: now}
}

// add adds c to the bucket of a recent second. mu must be held.
func (h *Hour) add(second int64, c Count) {
	b := &h.buckets[second%hourSeconds]
	if b.second != second {
		*b = bucket{second: second}
	}
	b.add(c)
}

// evictStale removes the processes that have not reported for an hour. mu must be held.
func (h *Hour) evictStale(now int64) {
	maps.DeleteFunc(h.reports, func(_ string, last report) bool { return now-last.receivedAt > hourSeconds })
}

// During returns the requests that completed between from and to. It includes some from the adjacent seconds, because
// second boundaries differ between processes. known is false if from predates the retained data.
func (h *Hour) During(from, to time.Time) (count Count, known bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// Compute offsets relative to now, because the wall clock may have been stepped since start.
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

// Summary is an [Hour] prepared for display.
type Summary struct {
	// Count is the total over all steps.
	Count
	// Headline is the total formatted as text.
	Headline string `json:"headline"`
	// Seconds is the period covered: an hour, or less if the monitor started more recently.
	Seconds int64 `json:"seconds"`
	// Steps subdivides that period, oldest first. The last step is still in progress.
	Steps []Count `json:"steps"`
	// StepSeconds is the length of a step. It grows from 1 to 30 with the period covered.
	StepSeconds int64 `json:"step_seconds"`
	// Now is the current time on the monitor's clock, which also timestamps the events in the cluster history.
	Now time.Time `json:"now"`
	// End is the end of the last step, on the same clock.
	End time.Time `json:"end"`
}

// Summary summarizes the requests of the last hour.
func (h *Hour) Summary() Summary {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	s := Summary{Now: time.Now(), Seconds: min(now+1, hourSeconds), StepSeconds: stepSeconds(now)}
	// Align steps to multiples of their length, so that a completed step never changes.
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
	s.Headline = s.Count.Text()
	return s
}

// stepSeconds returns the shortest step length at which maxSteps steps cover the time up to second now, or an hour if
// that is less.
func stepSeconds(now int64) int64 {
	for _, seconds := range []int64{1, 5, 15} {
		if now < maxSteps*seconds {
			return seconds
		}
	}
	return hourSeconds / maxSteps
}

// Count holds the request statistics for a period.
type Count struct {
	Requests  uint64 `json:"requests"` // served or failed
	Failed    uint64 `json:"failed,omitempty"`
	LongestUS uint32 `json:"longest_us,omitempty"` // maximum latency in microseconds
}

func (c *Count) add(other Count) {
	c.Requests += other.Requests
	c.Failed += other.Failed
	c.LongestUS = max(c.LongestUS, other.LongestUS)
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

// WaitText describes the requests around a primary change, as in "no measured request took longer than 74 ms". It makes
// no claim about all clients, because some cannot report. isCapped means that a longer wait was reported.
func (c Count) WaitText(isCapped bool) string {
	format := "no measured request took longer than %s ms"
	if isCapped {
		format = "a measured request took at least %s ms"
	}

	text := fmt.Sprintf(format, withCommas(milliseconds(c.LongestUS)))
	switch c.Failed {
	case 0:
		return text
	case 1:
		return text + ", and 1 request failed"
	}
	return text + ", and " + withCommas(c.Failed) + " requests failed"
}

// LongestMS returns the maximum latency in milliseconds, rounded up.
func (c Count) LongestMS() int64 { return int64(milliseconds(c.LongestUS)) }

// milliseconds converts microseconds to milliseconds, rounding up.
func milliseconds(us uint32) uint64 { return (uint64(us) + 999) / 1000 }

// withCommas formats n with thousands separators.
func withCommas(n uint64) string {
	if n < 1000 {
		return strconv.FormatUint(n, 10)
	}
	return fmt.Sprintf("%s,%03d", withCommas(n/1000), n%1000)
}
