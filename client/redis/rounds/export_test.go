package rounds

import (
	"time"

	"understudy.example/pkg/redis/executor"
)

// The tests that use package redistest are external, because it imports this package.

const (
	MaxUndeclaredKeys = maxUndeclaredKeys
	LockTTL           = lockTTL
	MaxLockTime       = maxLockTime
	LockPenalty       = lockPenalty
	MaxRoundWrites    = maxRoundWrites
	MaxRanges         = maxRanges
	RetryDelay        = retryDelay
	MaxRenewalTime    = maxRenewalTime
	IntentTTL         = intentTTL
	DefaultMaxSteps   = defaultMaxSteps
)

// IncrementSteps is the work of "INCR a" on a missing key.
const IncrementSteps = 600

var (
	ErrLockTimeout      = errLockTimeout
	ErrCommitTooLarge   = errCommitTooLarge
	ErrKeysExceedMemory = errKeysExceedMemory
	ErrTooManyReads     = errTooManyReads
	ErrContended        = errContended
	IntentKey           = intentKey
	ListIntentsOp       = listIntentsOp
)

func (r *Runner) DeferLock(d time.Duration) { r.deferLock(d) }

func (r *Runner) MaxItems() int { return r.maxItems() }

func (r *Runner) MaxProgramBytes() int { return r.env.Limits.Program }

func (r *Runner) MayLock() bool { return r.mayLock() }

func (r *Runner) SetMaxSteps(steps int64) { r.maxSteps = steps }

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
