package engine

import (
	"context"
	"time"
)

// The tests that use package redistest are external, because it imports this package.

const (
	MaxUndeclaredKeys  = maxUndeclaredKeys
	LockTTL            = lockTTL
	MaxLockTime        = maxLockTime
	LockPenalty        = lockPenalty
	WatchLingerTime    = watchLingerTime
	MaxDeliveryTime    = maxDeliveryTime
	MaxRoundWrites     = maxRoundWrites
	MaxRequestKeys     = maxRequestKeys
	MaxRanges          = maxRanges
	MaxMergedOps       = maxMergedOps
	MaxMergedReadTime  = maxMergedReadTime
	MaxMergedReadBytes = maxMergedReadBytes
	MergePause         = mergePause
	RetryDelay         = retryDelay
	ReservationTTL     = reservationTTL
	SweepInterval      = sweepInterval
	MinSweepPause      = minSweepPause
	MessageTTL         = messageTTL
	FullMapTime        = fullMapTime
	SeenInterval       = seenInterval
	MaxNotedPolls      = maxNotedPolls
	MaxPatternBytes    = maxPatternBytes
	DefaultMaxSteps    = defaultMaxSteps
)

// IncrementSteps is the work of "INCR a" on a missing key.
const IncrementSteps = commandSteps + keySteps + 2*elementSteps

var (
	ErrLockTimeout      = errLockTimeout
	ErrCommitTooLarge   = errCommitTooLarge
	ErrTooManyWatches   = errTooManyWatches
	ErrProgramTooLarge  = errProgramTooLarge
	ErrKeysExceedMemory = errKeysExceedMemory
	ErrTooManyMatches   = errTooManyMatches
	ErrTooManyReads     = errTooManyReads
	ErrContended        = errContended
	ErrTooMuchWork      = errTooMuchWork
	ReservationKey      = reservationKey
	ListReservationsOp  = listReservationsOp
	CheckPattern        = checkPattern
)

func (e *Engine) SweepMap(ctx context.Context) error { return e.sweepMap(ctx) }

func (e *Engine) DeferLock(d time.Duration) { e.deferLock(d) }

func (e *Engine) MaxItems() int { return e.maxItems() }

func (e *Engine) MaxProgramBytes() int { return e.maxProgramBytes() }

func (e *Engine) MayLock() bool { return e.mayLock() }

func (e *Engine) SetMaxSteps(steps int64) { e.maxSteps = steps }

func (e *Engine) SetYield(yield func()) { e.merger.yield = yield }

func (e *Engine) WatchedKeys() int {
	e.waiters.mu.Lock()
	defer e.waiters.mu.Unlock()
	return len(e.waiters.watches)
}

// Charged returns the steps and the bytes that the call's program has been charged so far. The bytes include the
// one large string that its round may cache.
func (c *Call) Charged() (steps, bytes int64) {
	x := c.execution
	return x.steps, int64(x.bytes+len(x.round.largeString.text)) + x.written
}

// ItemMemory returns the memory that the limit on items assumes for those of the call's round.
func (c *Call) ItemMemory() int64 {
	return int64(len(c.execution.round.snapshot.items)) * memoryPerItem
}

const MaxItemEvents = maxItemEvents
