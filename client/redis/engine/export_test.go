package engine

// The tests that use package redistest are external, because it imports this package.

const (
	WatchLingerTime     = watchLingerTime
	MaxDeliveryTime     = maxDeliveryTime
	MaxMergedOps        = maxMergedOps
	MaxMergedReadTime   = maxMergedReadTime
	MaxMergedReadBytes  = maxMergedReadBytes
	MergePause          = mergePause
	SweepInterval       = sweepInterval
	MinSweepPause       = minSweepPause
	CostlyCallPause     = costlyCallPause
	MaxUnawaitedChanges = maxUnawaitedChanges
	MaxOfferWait        = maxOfferWait
	MaxNotedPolls       = maxNotedPolls
)

var ErrTooManyWatches = errTooManyWatches

func (e *Engine) SetYield(yield func(isBusy bool)) { e.merger.yield = yield }

func (e *Engine) WatchedKeys() int {
	e.waiters.mu.Lock()
	defer e.waiters.mu.Unlock()
	return len(e.waiters.watches)
}
