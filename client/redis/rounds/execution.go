package rounds

import (
	"slices"
	"time"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

const (
	// maxLateReads limits the round trips that a program needs while it runs, because the map's other programs wait. In
	// a listing, each keysPerLateRead keys that are examined count as one more.
	maxLateReads    = 10_000
	keysPerLateRead = 100

	defaultMaxSteps = 2e9
	wideStepsRatio  = 8      // lets a wide program use most of [maxLockTime]
	readSteps       = 10_000 // a request to the cluster
)

var errTooManyReads = resp.Failuref(resp.CodeLimit,
	"listings, pages and keys that are not in KEYS need over %d reads: nothing was applied", maxLateReads)

// execution is one run of a program in a round, and the [executor.Source] that reads for it from the cluster.
type execution struct {
	*executor.Execution
	program    *Program
	round      *round
	lateKeys   int  // counts toward maxUndeclaredKeys
	hasListed  bool // it has listed keys
	hasWritten bool // it has called a command that can write
	trial      trial
	keyReads   int // the late reads that were for the keys of one command
	prefetched int // bytes that it has read in advance
	timing
}

func (r *round) newExecution(p *Program) *execution {
	x := &execution{round: r, program: p}
	limits := executor.Limits{
		Steps: r.runner.maxSteps, Bytes: r.env.Limits.Program, Value: r.env.Limits.Value, Reads: maxLateReads,
	}
	o := executor.Options{
		Source:            x,
		Now:               r.runner.clock.Next(r.env.Now),
		Limits:            limits,
		IsMapFull:         r.isMapFull,
		AllowsBlindWrites: !r.isLarge && !p.isWide(),
		LargeRejection:    p.large.rejection,
		OnReturn:          x.finishCall,
	}
	if p.isWide() {
		o.Limits.Steps *= wideStepsRatio
	}
	if r.lock != nil {
		o.Interrupt = x.checkLock
	}

	x.Execution = r.NewExecution(&p.Program, o)
	return x
}

// run executes the program and sets its result, which is meaningless if the execution has an error.
func (x *execution) run() {
	x.started = time.Now()
	x.Run()
	x.chargeTime()

	x.round.env.OnExecution(&x.program.Result)
}

// Load implements [executor.Source].
func (x *execution) Load(c *executor.Call) (release func()) {
	if x.program.isWide() {
		borrowed := x.borrowItems(c)
		release = func() { x.returnItems(borrowed) }
	} else {
		x.loadUndeclared(x.round.snapshot.missingReads(c))
	}
	if x.Err() != nil {
		return release
	}

	x.hasWritten = x.hasWritten || !c.Command.ReadOnly
	x.checkWidth(c.Keys())
	return release
}

// checkLock returns an error if the round's lock has been lost, or its time is up.
func (x *execution) checkLock() error {
	switch lock := x.round.lock; {
	case !lock.hasEnded.Load():
		return nil
	case lock.hasTimedOut.Load() && time.Since(x.started) > maxLockTime/2: // No other program of the round is to blame.
		return errLockTimeout
	}
	return errStaleSnapshot
}

// loadUndeclared reads what a script needs beyond the round's snapshot.
func (x *execution) loadUndeclared(reads []keyRead) {
	s := &x.round.snapshot
	if len(reads) > 0 && x.keyReads >= readsBeforeTrial {
		if x.mayPredict(reads) {
			x.predict(reads)
			return
		}
		x.prefetch()
		reads = slices.DeleteFunc(reads, s.has)
	}
	if len(reads) == 0 {
		return
	}

	x.keyReads++
	x.readLate(func() error {
		bytes, err := s.loadMore(reads)
		x.Charge(bytes)
		return err
	})
}

// readLate calls read, which may wait for a failover, unless the program has exceeded its limit.
func (x *execution) readLate(read func() error) {
	x.Reads++
	if x.Reads > maxLateReads && !x.program.isWide() {
		x.Abort(errTooManyReads)
	}
	x.Spend(readSteps)
	if x.Err() != nil {
		return
	}

	start := time.Now()
	x.Abort(read())
	x.longestRead = max(x.longestRead, time.Since(start))
}
