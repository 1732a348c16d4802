package load

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/deploy/test/bench/internal/histogram"
)

// maxInFlight limits in-flight requests per rate. Further requests are queued, and the wait counts toward their
// latency.
const maxInFlight = 64

// Rate is an operation issued a fixed number of times per second, whether or not earlier requests have completed.
type Rate struct {
	Op     string
	PerSec int
}

// RateResult is the result for one [Rate]. Latencies are in microseconds, measured from each request's scheduled time.
type RateResult struct {
	Op       string         `json:"op"`
	Rate     int            `json:"per_second"`
	Requests int            `json:"requests"` // successful requests
	Failed   int            `json:"failed"`
	Example  string         `json:"example,omitempty"` // an example failure
	P50      float64        `json:"p50_us"`
	P99      float64        `json:"p99_us"`
	P999     float64        `json:"p999_us"`
	Max      float64        `json:"max_us"`
	Nodes    map[string]int `json:"nodes"` // responses per node
}

// Imbalance returns the largest relative deviation of any node from an equal share of the responses. It is 0 if the load
// is perfectly balanced.
func (r RateResult) Imbalance() float64 {
	if r.Requests == 0 {
		return 0
	}
	worst, share := 0.0, float64(r.Requests)/float64(len(r.Nodes))
	for _, n := range r.Nodes {
		worst = max(worst, math.Abs(float64(n)/share-1))
	}
	return worst
}

// RunRates runs all rates concurrently and returns a result for each. It uses only the first target and the duration,
// key and value settings of opts.
func RunRates(ctx context.Context, opts Options, rates []Rate) ([]RateResult, error) {
	if err := prepare(ctx, opts); err != nil {
		return nil, err
	}
	start := time.Now()
	results := make([]RateResult, len(rates))
	var wg sync.WaitGroup
	for i, r := range rates {
		wg.Go(func() { results[i] = newPacer(opts, r, start).run(ctx) })
	}
	wg.Wait()
	return results, ctx.Err()
}

// pacer sends the requests of one rate.
type pacer struct {
	opts  Options
	rate  Rate
	start time.Time
	next  atomic.Int64 // index of the next request

	mu        sync.Mutex // guards result and latencies
	result    RateResult
	latencies histogram.Histogram
}

func newPacer(opts Options, r Rate, start time.Time) *pacer {
	return &pacer{opts: opts, rate: r, start: start, result: RateResult{Op: r.Op, Rate: r.PerSec, Nodes: map[string]int{}}}
}

func (p *pacer) run(ctx context.Context) RateResult {
	var callers sync.WaitGroup
	for i := range maxInFlight {
		w := &worker{
			caller: p.opts.Targets[0].Open(), op: p.rate.Op, keys: p.opts.Keys,
			value: make([]byte, p.opts.ValueSize), random: rand.New(rand.NewPCG(uint64(i), 2)),
		}
		callers.Go(func() {
			defer w.caller.Close()
			p.send(ctx, w)
		})
	}
	callers.Wait()
	f, t := &p.result, &p.latencies
	f.P50, f.P99, f.P999, f.Max = micros(t.Quantile(0.5)), micros(t.Quantile(0.99)), micros(t.Quantile(0.999)), micros(t.Max())
	return p.result
}

// send issues requests sequentially at their scheduled times until the run is over.
func (p *pacer) send(ctx context.Context, w *worker) {
	for {
		due := time.Duration(p.next.Add(1)-1) * time.Second / time.Duration(p.rate.PerSec)
		if due >= p.opts.WarmUp+p.opts.Duration {
			return
		}
		at := p.start.Add(due)
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(at)):
		}
		node, err := w.sendOne(ctx)
		p.record(due >= p.opts.WarmUp, node, time.Since(at), err)
	}
}

// record records an outcome. Failures count even during warm-up.
func (p *pacer) record(measured bool, node string, latency time.Duration, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case err != nil:
		p.result.Failed++
		p.result.Example = fmt.Sprintf("after %s: %v", latency.Round(time.Millisecond), err)
	case measured:
		p.result.Requests++
		p.result.Nodes[node]++
		p.latencies.Record(latency)
	}
}
