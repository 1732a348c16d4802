package resync

import (
	"time"

	"understudy.example/deploy/test/bench/internal/histogram"
)

// Report holds the benchmark results.
type Report struct {
	Phases  []Row         `json:"phases"`
	InSync  float64       `json:"in_sync_after_s"` // since the node started
	Pause   float64       `json:"longest_pause_ms"`
	Longest float64       `json:"longest_write_ms"`
	Failed  int           `json:"failed"`
	Failure string        `json:"failure,omitempty"` // first failure
	Wrong   []string      `json:"wrong"`             // keys that differ from the acknowledged writes
	Restart float64       `json:"restarted_in_sync_after_s"`
	Worst   time.Duration `json:"-"` // the greater of Pause and Longest
}

// Row holds the results of one phase. Memory and Disk are each process's peak usage in bytes, in the order of
// [Cluster.Processes].
type Row struct {
	Phase   string  `json:"phase"`
	Seconds float64 `json:"seconds"`
	Writes  Figures `json:"writes"`
	Reads   Figures `json:"reads"`
	Pause   float64 `json:"longest_pause_ms"`
	Memory  []int64 `json:"memory_bytes"`
	Disk    []int64 `json:"disk_bytes"`
}

// Figures holds the throughput and latencies of one request type. Times are in milliseconds.
type Figures struct {
	PerSec float64 `json:"per_second"`
	P50    float64 `json:"p50_ms"`
	P99    float64 `json:"p99_ms"`
	Max    float64 `json:"max_ms"`
}

func (r *recorder) report(took [phases]time.Duration) *Report {
	r.mu.Lock()
	defer r.mu.Unlock()
	rep := &Report{InSync: took[During].Seconds(), Failed: r.failed, Failure: r.failure, Wrong: []string{}}
	for p := range phases {
		rep.Phases = append(rep.Phases, Row{
			Phase: p.String(), Seconds: took[p].Seconds(), Pause: millis(r.pause[p]),
			Writes: figures(&r.writes[p], took[p]), Reads: figures(&r.reads[p], took[p]),
			Memory: r.memory[p], Disk: r.disk[p],
		})
		if p == Before {
			continue
		}
		rep.Pause = max(rep.Pause, millis(r.pause[p]))
		rep.Longest = max(rep.Longest, millis(r.writes[p].Max()))
		rep.Worst = max(rep.Worst, r.pause[p], r.writes[p].Max())
	}
	return rep
}

func figures(h *histogram.Histogram, over time.Duration) Figures {
	return Figures{
		PerSec: float64(h.Count()) / max(over.Seconds(), 1e-3),
		P50:    millis(h.Quantile(0.5)), P99: millis(h.Quantile(0.99)), Max: millis(h.Max()),
	}
}

func millis(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e6 }
