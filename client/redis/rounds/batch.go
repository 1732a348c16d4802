package rounds

import (
	"context"
	"errors"
	"time"

	"understudy.example/client/redis/rounds/retry"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// batch is the consecutive programs of one connection, such as a pipeline. It finishes as soon as the first few have
// committed, so that their replies are not held back. A connection has one batch at a time, which keeps its commands in
// order.
type batch struct {
	ctx              context.Context
	client           Client
	programs         []*Program
	isBulk           bool          // it may fill a round alone
	initialAllowance int64         // the connection's [Allowance]
	done             chan struct{} // closed once the next three fields are set

	finished int   // number of programs that have their final reply
	replicas int   // number of replicas that stored the writes, or 0 if there were none
	err      error // if set, all programs have failed

	// The committer owns the remaining fields. These describe the batch's part in the current round.
	chosen       int // number of programs whose keys the snapshot includes
	executed     int // number of programs that have run
	index        int // in round.executed
	accesses     []executor.Access
	reserveShare kv.ReserveShare // the smallest among the programs that have run
	allowance    Allowance       // what they have left
	unit         *commitUnit

	// These carry over to later rounds.
	isDone bool // the committer must no longer access the programs or the client
	retry  retry.State
	contention
}

func (b *batch) finish(programs int, err error) {
	b.isDone = true
	b.finished = programs
	b.err = err
	close(b.done)
}

var errContended = resp.Failuref(resp.CodeLimit, "other clients kept changing the keys: nothing was applied")

func (b *batch) lane() retry.Lane { return b.retry.Lane(b.programs[0].width) }
func (b *batch) wantsLock() bool  { return b.retry.WantsLock(b.programs[0].width) }
func (b *batch) isAlone() bool    { return b.retry.Plan().Alone }

// report tells the retry policy of an attempt that did not commit, and carries out its decision.
func (b *batch) report(a retry.Attempt) retry.Decision {
	if b.isDone { // Its programs belong to the connection again.
		return b.retry.Decide(a)
	}
	return b.reportFor(b.programs[0], a, nil)
}

// reportFor is like [batch.report] for a given program. err is the error of the attempt's request, if any.
func (b *batch) reportFor(p *Program, a retry.Attempt, err error) retry.Decision {
	a.Now = time.Now()
	a.Width = p.width
	decision := b.retry.Decide(a)

	switch decision.Cause {
	case retry.RequestError:
	case retry.Contended:
		err = errContended
	case retry.CommitTooLarge:
		err = errCommitTooLarge
	case retry.ReadTooLarge:
		err = readFailure(err)
	case retry.LockTimeout:
		err = errLockTimeout
	case retry.AwaitsMemory:
		err = errAwaitsMemory
	}

	switch decision.Verdict {
	case retry.Retry:
	case retry.Isolate:
		b.noteAccesses(nil)
	case retry.Widen:
		p.width = retry.Wide
	case retry.Narrow:
		p.width = retry.Narrowed
		p.wideErr = err
	case retry.RejectLarge:
		p.large.rejection = err
	case retry.FailProgram:
		if a.Code == problem.OutOfMemory {
			p.rejection.onRejection(p.demand, err)
		}
		p.Fail(err)
		b.finish(1, nil)
	case retry.ReturnBatch:
		b.finish(0, err)
	}
	return decision
}

// reportError is like [batch.report] for a request that failed with err. a describes it in case that is a rejection.
func (b *batch) reportError(a retry.Attempt, err error) {
	p := b.programs[0]
	switch {
	case errors.Is(err, routing.ErrWithdrawn):
		a.Outcome = retry.Withdrawn
	case resp.IsRejection(err):
		a.Code = problem.CodeOf(err)
		a.StoresJob = p.storesJob
		a.WritesLarge = p.WritesLarge
		a.WritesInSteps = p.MayWrite() && (p.IsTransaction || p.HasScript())
		a.UsesManyKeys = p.HasManyKeys() || b.usedManyKeys()
	default:
		a.Outcome = retry.Failed
	}
	b.reportFor(p, a, err)
}
