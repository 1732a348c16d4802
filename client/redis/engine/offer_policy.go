package engine

import (
	"slices"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"understudy.example/client/redis/engine/retry"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
)

// An offer that is declined wastes a round trip, and perhaps the primary's time. These pauses keep that rare.
const (
	// unavailablePause follows a verdict that the primary runs no offers, and rejectionPause a rejection of the whole request.
	unavailablePause = time.Second
	rejectionPause   = 10 * time.Second
	// costlyScriptPause is how long a script is not offered after it has exceeded the primary's budget.
	costlyScriptPause = 10 * time.Second
	maxCostlyScripts  = 1024
)

// offerPolicy remembers what the primary has recently declined. It is safe for concurrent use.
type offerPolicy struct {
	resume        atomic.Pointer[time.Time]     // nothing is offered before then
	costlyScripts *lru.Cache[string, time.Time] // by hash, until when they are not offered
}

func newOfferPolicy() *offerPolicy {
	scripts, _ := lru.New[string, time.Time](maxCostlyScripts) // It fails only for an invalid size.
	return &offerPolicy{costlyScripts: scripts}
}

func (o *offerPolicy) pause(d time.Duration) { o.resume.Store(new(time.Now().Add(d))) }

func (o *offerPolicy) isPaused() bool {
	resume := o.resume.Load()
	return resume != nil && time.Now().Before(*resume)
}

// onVerdict records why p has not run.
func (o *offerPolicy) onVerdict(reason offer.Reason, p *Program) {
	if reason == offer.Unavailable || reason == offer.Panicked {
		o.pause(unavailablePause)
	}

	// A transaction may have exceeded the budget only in total, and must not slow down the other calls of its scripts.
	if reason == offer.OverBudget && len(p.Calls) == 1 && p.HasScript() {
		o.costlyScripts.Add(p.Calls[0].Command.ScriptHash, time.Now().Add(costlyScriptPause))
	}
}

// rejects reports whether the primary would most likely decline c.
func (o *offerPolicy) rejects(c executor.Call) bool {
	if !c.Command.IsScript {
		return c.Command.HasPlaceholders
	}

	until, isCostly := o.costlyScripts.Peek(c.Command.ScriptHash)
	return isCostly && time.Now().Before(until)
}

// MakesOffers reports whether programs are offered to the primary at present. In a full map they are not, because only the
// proxy knows which share of the reserve each may use.
func (e *Engine) MakesOffers() bool {
	return e.options.Release != "" && e.service.isCurrent.Load() && !e.isMapFull() && !e.offers.isPaused()
}

// offerable returns the first programs, as long as they may be offered.
func (e *Engine) offerable(programs []*Program) []*Program {
	if !e.MakesOffers() {
		return nil
	}

	for i, p := range programs {
		needsProxy := p.hasFailed || p.offer.isDeclined || p.Tracer != nil || p.width != retry.Ordinary || p.hasLargeValues()
		if needsProxy || len(p.Calls) > maxRoundKeys || slices.ContainsFunc(p.Calls, e.offers.rejects) {
			return programs[:i]
		}
	}
	return programs
}
