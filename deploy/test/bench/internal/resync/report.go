package resync

import (
	"time"

	"understudy.example/deploy/test/bench/internal/histogram"
)

// Report holds the benchmark results.
type Report struct {
	Phases     []Row         `json:"phases"`
	InSync     float64       `json:"in_sync_after_s"` // since the node started
	Pause      float64       `json:"longest_pause_ms"`
	Longest    float64       `json:"longest_write_ms"`
	Failed     int           `json:"failed"`
	Failure    string        `json:"failure,omitempty"` // first failure
	Mismatches []string      `json:"wrong"`             // keys that differ from the acknowledged writes
	Restart    float64       `json:"restarted_in_sync_after_s"`
	MaxWait    time.Duration `json:"-"` // the greater of Pause and Longest
}

// Row holds the results of one phase. Memory and Disk are each process's peak usage in bytes, in the order of
// [Cluster.Processes].
type Row struct {
	Phase   string  `json:"phase"`
	Seconds float64 `json:"seconds"`
	Writes  Stats   `json:"writes"`
	Reads   Stats   `json:"reads"`
	Pause   float64 `json:"longest_pause_ms"`
	Memory  []int64 `json:"memory_bytes"`
	Disk    []int64 `json:"disk_bytes"`
}

// Stats holds the throughput and latencies of one request type. Times are in milliseconds.
type Stats struct {
	PerSec float64 `json:"per_second"`
	P50    float64 `json:"p50_ms"`
	P99    float64 `json:"p99_ms"`
	Max    float64 `json:"max_ms"`
}

func (r *recorder) report(elapsed [phases]time.Duration) *Report {
	r.mu.Lock()
	defer r.mu.Unlock()
	rep := &Report{InSync: elapsed[During].Seconds(), Failed: r.failed, Failure: r.failure, Mismatches: []string{}}
	for p := range phases {
		rep.Phases = append(rep.Phases, Row{
			Phase: p.String(), Seconds: elapsed[p].Seconds(), Pause: millis(r.pause[p]),
			Writes: newStats(&r.writes[p], elapsed[p]), Reads: newStats(&r.reads[p], elapsed[p]),
			Memory: r.memory[p], Disk: r.disk[p],
		})
		if p == Before {
			continue
		}
		rep.Pause = max(rep.Pause, millis(r.pause[p]))
		rep.Longest = max(rep.Longest, millis(r.writes[p].Max()))
		rep.MaxWait = max(rep.MaxWait, r.pause[p], r.writes[p].Max())
	}
	return rep
}

func newStats(h *histogram.Histogram, elapsed time.Duration) Stats {
	return Stats{
		PerSec: float64(h.Count()) / max(elapsed.Seconds(), 1e-3),
		P50:    millis(h.Quantile(0.5)), P99: millis(h.Quantile(0.99)), Max: millis(h.Max()),
	}
}

func millis(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e6 }
