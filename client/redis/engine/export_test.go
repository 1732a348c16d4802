package engine

import (
	"context"
	"time"

	"understudy.example/pkg/redis/executor"
)

// The tests that use package redistest are external, because it imports this package.

const (
	MaxUndeclaredKeys   = maxUndeclaredKeys
	LockTTL             = lockTTL
	MaxLockTime         = maxLockTime
	LockPenalty         = lockPenalty
	WatchLingerTime     = watchLingerTime
	MaxDeliveryTime     = maxDeliveryTime
	MaxRoundWrites      = maxRoundWrites
	MaxRequestKeys      = maxRequestKeys
	MaxRanges           = maxRanges
	MaxMergedOps        = maxMergedOps
	MaxMergedReadTime   = maxMergedReadTime
	MaxMergedReadBytes  = maxMergedReadBytes
	MergePause          = mergePause
	RetryDelay          = retryDelay
	ReservationTTL      = reservationTTL
	SweepInterval       = sweepInterval
	MinSweepPause       = minSweepPause
	CostlyCallPause     = costlyCallPause
	MaxUnawaitedChanges = maxUnawaitedChanges
	MaxOfferWait        = maxOfferWait
	FullMapTime         = fullMapTime
	MaxNotedPolls       = maxNotedPolls
	DefaultMaxSteps     = defaultMaxSteps
)

// IncrementSteps is the work of "INCR a" on a missing key.
const IncrementSteps = 600

var (
	ErrLockTimeout      = errLockTimeout
	ErrCommitTooLarge   = errCommitTooLarge
	ErrTooManyWatches   = errTooManyWatches
	ErrKeysExceedMemory = errKeysExceedMemory
	ErrTooManyMatches   = errTooManyMatches
	ErrTooManyReads     = errTooManyReads
	ErrContended        = errContended
	ReservationKey      = reservationKey
	ListReservationsOp  = listReservationsOp
)

func (e *Engine) SweepMap(ctx context.Context) error { return e.sweepMap(ctx) }

func (e *Engine) DeferLock(d time.Duration) { e.deferLock(d) }

func (e *Engine) MaxItems() int { return e.maxItems() }

func (e *Engine) MaxProgramBytes() int { return e.maxProgramBytes() }

func (e *Engine) MayLock() bool { return e.mayLock() }

func (e *Engine) SetMaxSteps(steps int64) { e.maxSteps = steps }

func (e *Engine) SetYield(yield func(isBusy bool)) { e.merger.yield = yield }

func (e *Engine) WatchedKeys() int {
	e.waiters.mu.Lock()
	defer e.waiters.mu.Unlock()
	return len(e.waiters.watches)
}

// Charged returns the steps and the bytes that the call's program has been charged so far. The bytes include the
// one large string that its round may cache.
func Charged(c *executor.Call) (steps, bytes int64) {
	x := c.Source().(*execution)
	return x.Steps, int64(x.Bytes+x.round.LargeStringBytes()) + x.Written
}

// ItemMemory returns the memory that the limit on items assumes for those of the call's round.
func ItemMemory(c *executor.Call) int64 {
	return int64(len(c.Source().(*execution).round.Items)) * memoryPerItem
}
