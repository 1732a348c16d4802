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

// Flow is the result for one [Rate]. Latencies are in microseconds, measured from each request's scheduled time.
type Flow struct {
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

// Uneven returns the largest relative deviation of any node from an equal share of the responses. It is 0 if the load
// is perfectly balanced.
func (f Flow) Uneven() float64 {
	if f.Requests == 0 {
		return 0
	}
	worst, share := 0.0, float64(f.Requests)/float64(len(f.Nodes))
	for _, n := range f.Nodes {
		worst = max(worst, math.Abs(float64(n)/share-1))
	}
	return worst
}

// RunRates runs all rates concurrently and returns a result for each. It uses only the first target and the duration,
// key and value settings of opts.
func RunRates(ctx context.Context, opts Options, rates []Rate) ([]Flow, error) {
	if err := prepare(ctx, opts); err != nil {
		return nil, err
	}
	start := time.Now()
	flows := make([]Flow, len(rates))
	var running sync.WaitGroup
	for i, r := range rates {
		running.Go(func() { flows[i] = newPacer(opts, r, start).run(ctx) })
	}
	running.Wait()
	return flows, ctx.Err()
}

// pacer sends the requests of one rate.
type pacer struct {
	opts  Options
	rate  Rate
	start time.Time
	next  atomic.Int64 // index of the next request

	mu    sync.Mutex // guards flow and times
	flow  Flow
	times histogram.Histogram
}

func newPacer(opts Options, r Rate, start time.Time) *pacer {
	return &pacer{opts: opts, rate: r, start: start, flow: Flow{Op: r.Op, Rate: r.PerSec, Nodes: map[string]int{}}}
}

func (p *pacer) run(ctx context.Context) Flow {
	var callers sync.WaitGroup
	for i := range maxInFlight {
		w := &worker{
			caller: p.opts.Targets[0].Open(), op: p.rate.Op, keys: p.opts.Keys,
			value: make([]byte, p.opts.Value), random: rand.New(rand.NewPCG(uint64(i), 2)),
		}
		callers.Go(func() {
			defer w.caller.Close()
			p.send(ctx, w)
		})
	}
	callers.Wait()
	f, t := &p.flow, &p.times
	f.P50, f.P99, f.P999, f.Max = micros(t.Quantile(0.5)), micros(t.Quantile(0.99)), micros(t.Quantile(0.999)), micros(t.Max())
	return p.flow
}

// send issues requests sequentially at their scheduled times until the run is over.
func (p *pacer) send(ctx context.Context, w *worker) {
	for {
		due := time.Duration(p.next.Add(1)-1) * time.Second / time.Duration(p.rate.PerSec)
		if due >= p.opts.WarmUp+p.opts.For {
			return
		}
		at := p.start.Add(due)
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(at)):
		}
		node, err := w.once(ctx)
		p.record(due >= p.opts.WarmUp, node, time.Since(at), err)
	}
}

// record records an outcome. Failures count even during warm-up.
func (p *pacer) record(measured bool, node string, took time.Duration, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case err != nil:
		p.flow.Failed++
		p.flow.Example = fmt.Sprintf("after %s: %v", took.Round(time.Millisecond), err)
	case measured:
		p.flow.Requests++
		p.flow.Nodes[node]++
		p.times.Record(took)
	}
}
