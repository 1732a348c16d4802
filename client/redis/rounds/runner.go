package rounds

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/sys/wake"
)

// Env is all that a [Runner] may use. Every field is required, and every function must be safe for concurrent use.
type Env struct {
	// Txn executes a transaction, and returns a result for each operation.
	Txn func(context.Context, *kv.Txn) (*kv.TxnResult, error)
	// Read is like Txn for a transaction that only reads, and may use the read cache.
	Read func(context.Context, *kv.Txn) (*kv.TxnResult, error)
	// Commit is like Txn, but also returns a result that is [kv.Outcome.Truncated].
	Commit func(context.Context, *kv.Txn) (*kv.TxnResult, error)
	// Range reads the first page of a range.
	Range func(context.Context, *kv.RangeRequest) (*kv.RangeResult, error)
	// ReadEntry is like Range for a single key. It returns nil if that is missing.
	ReadEntry func(context.Context, *kv.RangeRequest) (*kv.Entry, error)

	// Now returns the primary's time. SyncClock must have been called since the primary last changed.
	Now       func() time.Time
	SyncClock func(context.Context, kv.MapID) error

	// IsMapFull reports whether the map has recently rejected a write for lack of memory.
	IsMapFull func() bool
	// OnExecution receives each result of a program, whether or not that commits.
	OnExecution func(*executor.Result)

	// Detach returns a context with the values of its argument, which is done once IsAborted reports true.
	Detach func(context.Context) (context.Context, context.CancelFunc)
	// IsAborted reports whether the programs in progress must be abandoned.
	IsAborted func() bool

	Peers       *presence.Cache
	Limits      Limits
	Geometry    collection.Geometry
	StrictReads bool // no read uses a read lease
	Log         zerolog.Logger
}

// Limits holds the parts of the proxy's memory that programs may use, in bytes.
type Limits struct {
	Value   int   // the largest string
	Program int   // the sum of a program's keys, the values that it reads while it runs, and its reply
	Process int64 // the whole proxy, from which the number of a round's items follows
	Pages   int64 // the page cache
	Index   int64 // the keys and values that a wide program has read
}

// Runner runs the programs of one proxy. It is safe for concurrent use.
type Runner struct {
	env      Env
	maxSteps int64
	clock    executor.Clock
	pages    *executor.PageCache
	bulkSlot chan struct{}             // holds a token while a [bulkTurn] is taken
	nextLock atomic.Pointer[time.Time] // the write lock is not taken before then
	running  sync.WaitGroup            // counts the runner's goroutines

	mu         sync.Mutex // guards committers and their arrivals
	committers map[committerKey]*committer
}

// New returns a runner. The caller must call [Runner.Close].
func New(env Env) *Runner {
	return &Runner{
		env:        env,
		maxSteps:   defaultMaxSteps,
		pages:      executor.NewPageCache(env.Limits.Pages),
		bulkSlot:   make(chan struct{}, 1),
		committers: map[committerKey]*committer{},
	}
}

// Close waits for the runner's goroutines. No other method may be in use any longer. It may be called more than once, and
// returns an error only if a bug has left work behind.
func (r *Runner) Close() error {
	r.running.Wait()
	if len(r.committers) != 0 {
		return fmt.Errorf("leaked %d committers", len(r.committers))
	}
	return nil
}

// Request is the consecutive programs of one connection.
type Request struct {
	Map       kv.MapID
	Client    Client
	Programs  []*Program
	IsBulk    bool  // the programs are large, so those of other connections may overtake them
	Allowance int64 // the connection's [Allowance.Bytes]
}

// Result is the outcome of a [Request].
type Result struct {
	Finished  int   // how many of the first programs have their reply
	Replicas  int   // how many replicas stored their writes, or 0 if there were none
	Allowance int64 // what those programs have left
}

// Execute executes the first few programs in order. If none has finished, the caller must try again. An error applies to
// all of them.
func (r *Runner) Execute(ctx context.Context, req Request) (Result, error) {
	b := &batch{ctx: ctx, client: req.Client, programs: req.Programs, isBulk: req.IsBulk, initialAllowance: req.Allowance}
	if req.Programs[0].storesJob && r.env.IsMapFull() {
		b.retry.RunAlone() // It is waiting for memory, and must not fail the rounds of others at each attempt.
	}
	r.execute(req.Map, b)

	res := Result{Finished: b.finished, Replicas: b.replicas, Allowance: req.Allowance}
	for _, p := range req.Programs[:b.finished] {
		if !p.hasFailed {
			res.Allowance = p.allowanceLeft
		}
	}
	return res, b.err
}

// ExecuteAside executes independent programs on the caller's goroutine until they or ctx are done, and returns the error
// of each. They share no round with those of [Runner.Execute], which they would otherwise delay or fail, and they never
// take the write lock.
func (r *Runner) ExecuteAside(ctx context.Context, id kv.MapID, client Client, programs []*Program) []error {
	all := make([]*batch, len(programs))
	for i := range programs {
		all[i] = &batch{ctx: ctx, client: client, programs: programs[i : i+1], done: make(chan struct{})}

		// The first conflict is often with another proxy that does the same, which leaves nothing to do. An intent
		// and its release would then triple the commits.
		all[i].retry.DeferIntents()
	}

	for batches := slices.Clone(all); len(batches) > 0 && ctx.Err() == nil; {
		chosen, others, reads := chooseBatches(batches, true)
		next := newRound(ctx, r, id, chosen)
		next.run(reads)

		batches = dropFinished(append(others, chosen...))
		if len(next.blocked) > 0 {
			_ = wake.Sleep(ctx, lockPollInterval)
		}
	}

	errs := make([]error, len(all))
	for i, b := range all {
		errs[i] = b.err
	}
	return errs
}
