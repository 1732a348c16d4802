// Package load measures a cluster's throughput and latency. [Run] is a closed-loop benchmark, in which each client
// waits for a response before sending its next request. [RunRates] is open-loop and sends requests at fixed rates.
package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/histogram"
)

// errorBackoff keeps a client from spinning while the cluster rejects requests.
const errorBackoff = 10 * time.Millisecond

// Operations.
const (
	Read      = "read"       // linearizable
	StaleRead = "stale-read" // skips the read-index round
	Write     = "write"
	HopWrite  = "hop-write" // with a request ID assigned by the first hop
	KeyWrite  = "key-write" // with a client-supplied idempotency key
	TTLWrite  = "ttl-write" // overwrites a key with a TTL
	Touch     = "touch"     // reads a key and restarts its TTL
	Increment = "increment" // all clients increment the same key
	Count     = "count"     // increments one of [Options.Keys] counters
	Limit     = "limit"     // counts in a rate limiter's script
)

const (
	counterKey = "bench/counter"
	keyTTL     = 24 * time.Hour // no key expires during a benchmark
)

// Target is a destination for requests.
type Target struct {
	Path    string             // access path
	Rival   string             // name of another store; "" for the cluster under test
	Open    func() call.Caller // returns a caller for one client
	Servers []int              // server PIDs; nil if unknown
}

// Options configures a benchmark. Each combination of target, operation and client count is one cell.
type Options struct {
	Targets   []Target
	Ops       []string
	Clients   []int
	Rounds    int           // measurements per cell; 0 means 1
	Duration  time.Duration // duration of each cell
	WarmUp    time.Duration // unmeasured load before each cell
	ValueSize int           // value size in bytes
	Keys      int           // number of distinct keys
}

// Cell is one measurement. Times are in microseconds.
type Cell struct {
	Path    string  `json:"through"`
	Rival   string  `json:"rival,omitempty"`
	Op      string  `json:"op"`
	Clients int     `json:"clients"`
	PerSec  float64 `json:"ops_per_second"`
	P50     float64 `json:"p50_us"`
	P99     float64 `json:"p99_us"`
	P999    float64 `json:"p999_us"`
	Max     float64 `json:"max_us"`
	Errors  int     `json:"errors"`
	// CPU time per operation of all servers combined and of this process. Zero if unknown.
	ServerCPU float64 `json:"server_cpu_us,omitzero"`
	ClientCPU float64 `json:"client_cpu_us,omitzero"`
}

// Name returns a unique name for the cell's target.
func (c Cell) Name() string {
	if c.Rival == "" || c.Path == "" {
		return c.Rival + c.Path
	}
	return c.Rival + " " + c.Path
}

// Run measures every cell in each round and calls done with each result. Keys are written first, so that reads find
// them.
//
// Targets are interleaved for each operation and client count, so compared cells are measured seconds apart and machine
// noise affects them equally. Each round starts with a different target, because a store may still be doing background
// I/O while the next is measured.
func Run(ctx context.Context, opts Options, done func(Cell)) error {
	if err := prepare(ctx, opts); err != nil {
		return err
	}
	for round := range max(1, opts.Rounds) {
		for _, op := range opts.Ops {
			for _, clients := range opts.Clients {
				for i := range opts.Targets {
					cell, err := measure(ctx, opts, opts.Targets[(round+i)%len(opts.Targets)], op, clients)
					if err != nil {
						return err
					}
					done(cell)
				}
			}
		}
	}
	return nil
}

// Medians reduces the rounds of each cell to their medians, in first-round order. Errors are summed and Max is the
// maximum over all rounds, because a median would hide them.
func Medians(cells []Cell) []Cell {
	var all []Cell
	for i, c := range cells {
		same := func(o Cell) bool { return o.Name() == c.Name() && o.Op == c.Op && o.Clients == c.Clients }
		if slices.ContainsFunc(all, same) {
			continue
		}
		rounds := []Cell{c}
		for _, later := range cells[i+1:] {
			if same(later) {
				rounds = append(rounds, later)
				c.Errors += later.Errors
				c.Max = max(c.Max, later.Max)
			}
		}
		c.PerSec = median(rounds, func(c Cell) float64 { return c.PerSec })
		c.P50 = median(rounds, func(c Cell) float64 { return c.P50 })
		c.P99 = median(rounds, func(c Cell) float64 { return c.P99 })
		c.P999 = median(rounds, func(c Cell) float64 { return c.P999 })
		c.ServerCPU = median(rounds, func(c Cell) float64 { return c.ServerCPU })
		c.ClientCPU = median(rounds, func(c Cell) float64 { return c.ClientCPU })
		all = append(all, c)
	}
	return all
}

func median(cells []Cell, field func(Cell) float64) float64 {
	values := make([]float64, len(cells))
	for i, c := range cells {
		values[i] = field(c)
	}
	slices.Sort(values)
	return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
}

func key(i int) string { return "bench/" + strconv.Itoa(i) }

// prepare writes every key once to each store.
func prepare(ctx context.Context, opts Options) error {
	filled := map[string]bool{}
	for _, target := range opts.Targets {
		if filled[target.Rival] {
			continue
		}
		filled[target.Rival] = true
		if err := fill(ctx, opts, target); err != nil {
			return err
		}
	}
	return nil
}

func fill(ctx context.Context, opts Options, target Target) error {
	c := target.Open()
	defer c.Close()
	for i := range opts.Keys {
		res := c.Call(ctx, call.Request{Method: http.MethodPut, Key: key(i), Body: make([]byte, opts.ValueSize)})
		if !res.Success() {
			return fmt.Errorf("prepare key %d: %s", i, res.Detail)
		}
	}

	for _, op := range opts.Ops {
		if err := fillCollection(ctx, c, op, opts.ValueSize); err != nil {
			return err
		}
	}
	return nil
}

// measure runs one cell.
func measure(ctx context.Context, opts Options, target Target, op string, clients int) (Cell, error) {
	from := time.Now().Add(opts.WarmUp)
	until := from.Add(opts.Duration)
	workers := make([]*worker, clients)
	var wg sync.WaitGroup
	for i := range workers {
		w := &worker{
			caller: target.Open(), op: op, keys: opts.Keys, value: make([]byte, opts.ValueSize),
			random: rand.New(rand.NewPCG(uint64(i), 1)), from: from, until: until,
		}
		workers[i] = w
		wg.Go(func() { w.run(ctx) })
	}
	select {
	case <-ctx.Done():
	case <-time.After(time.Until(from)):
	}
	serversBefore, clientsBefore := cpuTime(target.Servers...), cpuTime(os.Getpid())
	wg.Wait()
	serverCPU, clientCPU := cpuTime(target.Servers...)-serversBefore, cpuTime(os.Getpid())-clientsBefore
	if ctx.Err() != nil {
		return Cell{}, ctx.Err()
	}
	var all histogram.Histogram
	errs := 0
	for _, w := range workers {
		all.Merge(&w.latencies)
		errs += w.errors
	}
	c := Cell{Path: target.Path, Rival: target.Rival, Op: op, Clients: clients, Errors: errs}
	if all.Count() == 0 && workers[0].lastErr == nil {
		return Cell{}, fmt.Errorf("%s %s with %d clients: no request completed within %s: increase the duration",
			op, c.Name(), clients, opts.Duration)
	}
	if all.Count() == 0 {
		return Cell{}, fmt.Errorf("%s %s with %d clients: no request succeeded: %w", op, c.Name(), clients, workers[0].lastErr)
	}
	count := float64(all.Count())
	c.PerSec = count / opts.Duration.Seconds()
	c.P50, c.P99, c.P999 = micros(all.Quantile(0.5)), micros(all.Quantile(0.99)), micros(all.Quantile(0.999))
	c.Max = micros(all.Max())
	c.ServerCPU, c.ClientCPU = micros(serverCPU)/count, micros(clientCPU)/count
	return c, nil
}

// cpuTime returns the total CPU time used by the processes, or 0 if it is unavailable. It reads the
// clock_getcpuclockid(3) clocks, whose ID encoding is Linux-specific. /proc and /metrics have a 10ms resolution, which
// is too coarse for a one-second cell.
func cpuTime(pids ...int) time.Duration {
	var sum time.Duration
	for _, pid := range pids {
		var used unix.Timespec
		if err := unix.ClockGettime(^int32(pid)<<3|2, &used); err != nil {
			return 0
		}
		sum += time.Duration(used.Nano())
	}
	return sum
}

func micros(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e3 }
