// Package trials repeatedly injects faults into a cluster's primary under load. It records what clients observe: failed
// requests, each client's longest wait, lost writes, duplicated writes and stale reads. [Run] is the entry point, and
// trial.go implements a single trial.
package trials

import (
	"context"
	"fmt"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/transport/wire"
)

// Cluster is the cluster under test. Implementations must be safe for concurrent use.
type Cluster interface {
	// Primary returns the currently serving primary.
	Primary(ctx context.Context) (name, address string, err error)
	// WaitReady waits until all replicas are in sync.
	WaitReady(ctx context.Context) error
	// Items returns all keys with the given prefix, and fails if the replicas differ. It is called only after writes
	// have stopped.
	Items(ctx context.Context, prefix string) ([]wire.Item, error)
	// Remove deletes keys.
	Remove(ctx context.Context, keys []string) error

	Kill(name string) error // SIGKILL
	Terminate(name string) error
	Start(name string) error   // restarts an exited process
	Suspend(name string) error // suspends the process
	Resume(name string) error
}

// Options configures the trials. Readers, SettleTime, Cooldown, Downtime and ThinkTime are optional.
type Options struct {
	Kind       Kind
	Trials     int
	Writers    int
	Readers    int
	SettleTime time.Duration // load before each fault, plus up to 100% jitter
	Downtime   time.Duration // duration of a suspension or partition
	Cooldown   time.Duration // load after recovery
	ThinkTime  time.Duration // delay between a worker's requests
	Timeout    time.Duration // timeout for the failover and for the node's recovery
	// Prefix is prepended to all keys. It must be unique among runs on the same cluster.
	Prefix string
	// Open returns a caller for one worker.
	Open func() call.Caller
	// IdempotencyKeys enables client-supplied idempotency keys, and Conditional enables conditional writes.
	IdempotencyKeys, Conditional bool
}

// Trial is the result of one fault injection. Times are in milliseconds. A pause is the time between two successful
// requests of one worker. Only pauses that end after the fault count.
type Trial struct {
	Victim        string         `json:"struck"`
	Successor     string         `json:"successor"`
	BaselinePause float64        `json:"quiet_pause_ms"`  // longest pause before the fault, a measure of machine noise
	WritePause    float64        `json:"write_pause_ms"`  // longest pause of any writer
	ReadPause     float64        `json:"read_pause_ms"`   // longest pause of any reader
	RejoinPause   float64        `json:"return_pause_ms"` // longest pause ending after the node returned
	Outage        float64        `json:"outage_ms"`       // longest period without any successful write
	Pauses        []float64      `json:"pauses_ms"`       // longest pause of each worker
	Writes        int            `json:"writes"`          // acknowledged
	Reads         int            `json:"reads"`           // successful
	Replays       int            `json:"repeats"`         // deliberate replays of acknowledged writes
	Failed        int            `json:"failed"`          // failed attempts
	Codes         map[string]int `json:"codes"`           // failed attempts by error code
	Examples      []string       `json:"examples"`        // a sample of the failures
	Lost          []string       `json:"lost"`            // acknowledged writes that are missing
	Duplicated    []string       `json:"doubled"`         // writes that were applied twice
	Stale         []string       `json:"stale"`           // reads that missed a previously acknowledged write
}

// MaxPause returns the longest pause of any worker.
func (t *Trial) MaxPause() float64 { return max(t.WritePause, t.ReadPause) }

// HasViolations reports whether a consistency guarantee was violated.
func (t *Trial) HasViolations() bool { return len(t.Lost)+len(t.Duplicated)+len(t.Stale) > 0 }

// Run runs the trials and calls done with each result.
func Run(ctx context.Context, c Cluster, opts Options, done func(Trial)) error {
	for i := range opts.Trials {
		t, err := newTrial(opts, i).run(ctx, c)
		if err != nil {
			return fmt.Errorf("trial %d: %w", i+1, err)
		}
		done(t)
	}
	return nil
}

// sleep sleeps for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}
