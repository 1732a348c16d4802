// Package resync measures the impact on clients while an empty node catches up. [Keys.Fill] populates the cluster.
// [Run] then applies full load, starts the empty node, and measures until shortly after that node is in sync.
package resync

import (
	"context"
	"fmt"
	"sync"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
)

// Phase is a stage of the benchmark.
type Phase int

// Phases. A request is attributed to the phase in which it completes.
const (
	Before Phase = iota // the node is down
	During              // the node is catching up
	After               // the node is in sync
	phases
)

func (p Phase) String() string { return [...]string{"before", "during", "after"}[p] }

// Cluster is the cluster under test.
type Cluster interface {
	// Join starts the node whose data directory is empty.
	Join() error
	// InSync reports whether that node is in sync.
	InSync(ctx context.Context) (bool, error)
	Processes() []Process
}

// Options configures a benchmark.
type Options struct {
	Cluster  Cluster
	Keys     *Keys
	Open     func() call.Caller // returns a caller for one client
	Writers  int
	Readers  int
	Duration time.Duration  // duration of the Before and After phases
	Timeout  time.Duration  // timeout for the node to catch up
	OnSecond func(s Sample) // called once per second
}

// Sample holds the results for one second.
type Sample struct {
	Phase      Phase
	Writes     int
	MaxLatency time.Duration // slowest write completed in this second
	Pause      time.Duration // longest gap between write responses ending in this second
	Memory     []int64       // per process
}

const (
	// pollInterval is the interval between in-sync checks, and thus the resolution of the catch-up time.
	pollInterval = 50 * time.Millisecond
	// sampleInterval is the interval between memory and disk samples.
	sampleInterval = time.Second
)

// Run runs the benchmark. The keys must already have been written.
func Run(ctx context.Context, o Options) (*Report, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r := newRecorder(o)
	var load, watch sync.WaitGroup
	for i := range o.Writers {
		load.Go(func() { r.write(ctx, i) })
	}
	for i := range o.Readers {
		load.Go(func() { r.read(ctx, i) })
	}
	watch.Go(func() { r.sample(ctx) })
	elapsed, err := runPhases(ctx, o, r)
	cancel()
	load.Wait()
	watch.Wait()
	if err != nil {
		return nil, err
	}
	return r.report(elapsed), nil
}

// runPhases runs through the phases and returns the duration of each.
func runPhases(ctx context.Context, o Options, r *recorder) (elapsed [phases]time.Duration, err error) {
	start := time.Now()
	if err := wait(ctx, o.Duration); err != nil {
		return elapsed, err
	}
	elapsed[Before] = time.Since(start)
	r.enter(During)
	joined := time.Now()
	if err := o.Cluster.Join(); err != nil {
		return elapsed, fmt.Errorf("start the node: %w", err)
	}
	for {
		ok, err := o.Cluster.InSync(ctx)
		if ok {
			break
		}
		if time.Since(joined) > o.Timeout {
			return elapsed, fmt.Errorf("the node is not in sync after %s (%w)", o.Timeout, errorOr(err))
		}
		if err := wait(ctx, pollInterval); err != nil {
			return elapsed, err
		}
	}
	elapsed[During] = time.Since(joined)
	r.enter(After)
	if err := wait(ctx, o.Duration); err != nil {
		return elapsed, err
	}
	elapsed[After] = time.Since(joined) - elapsed[During]
	return elapsed, nil
}

func errorOr(err error) error {
	if err == nil {
		return errStillCatchingUp
	}
	return err
}

func wait(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}
