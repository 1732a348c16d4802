package engine

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
)

// An offer that is declined wastes a round trip, and perhaps the primary's time. These pauses keep that rare.
const (
	// unavailablePause follows a verdict that the primary runs no offers, and rejectionPause a rejection of the whole request.
	unavailablePause = time.Second
	rejectionPause   = 10 * time.Second
	// costlyCallPause is how long a script or a bulk command is not offered after it has exceeded the primary's budget.
	costlyCallPause = 10 * time.Second
	maxCostlyCalls  = 1024
	// largeReplyPause is how long similar programs are not offered after one has had a large reply. It is short, because
	// they include those with small replies.
	largeReplyPause = time.Second
	// bulkArguments is the length from which a command is remembered. Shorter ones on the same key are still offered.
	bulkArguments = 200
)

// offerPolicy remembers what the primary has recently declined. It is safe for concurrent use.
type offerPolicy struct {
	resume      atomic.Pointer[time.Time]     // nothing is offered before then
	costlyCalls *lru.Cache[string, time.Time] // by [costKey], until when they are not offered

	largeReplies *lru.Cache[programShape, time.Time] // likewise
}

// programShape identifies the programs that an application probably sends from one place, whatever their keys.
type programShape struct {
	first, last string // the command's name, or the script's hash
	calls       int
}

func shapeOf(p *Program) programShape {
	if len(p.Calls) == 0 {
		return programShape{}
	}

	first, last := p.Calls[0].Command, p.Calls[len(p.Calls)-1].Command
	return programShape{cmp.Or(first.ScriptHash, first.Name), cmp.Or(last.ScriptHash, last.Name), len(p.Calls)}
}

func newOfferPolicy() *offerPolicy {
	calls, _ := lru.New[string, time.Time](maxCostlyCalls) // It fails only for an invalid size.
	replies, _ := lru.New[programShape, time.Time](maxCostlyCalls)
	return &offerPolicy{costlyCalls: calls, largeReplies: replies}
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
	if reason == offer.LargeReply {
		o.largeReplies.Add(shapeOf(p), time.Now().Add(largeReplyPause))
	}

	// A transaction may have exceeded the budget only in total, and must not slow down the other calls of its scripts.
	if len(p.Calls) != 1 {
		return
	}

	// A bulk command needs the proxy if it changes more pages than a request may write.
	isCostly := reason == offer.OverBudget || (reason == offer.NeedsProxy && !p.HasScript())
	if key := costKey(p.Calls[0]); isCostly && key != "" {
		o.costlyCalls.Add(key, time.Now().Add(costlyCallPause))
	}
}

// costKey identifies the calls that are likely to cost as much as c. It is empty unless c is a script or a bulk command.
func costKey(c executor.Call) string {
	switch {
	case c.Command.IsScript:
		return c.Command.ScriptHash
	case len(c.Args) >= bulkArguments && len(c.Keys()) > 0:
		return c.Command.Name + " " + c.Keys()[0]
	}
	return ""
}

// rejects reports whether the primary would most likely decline p.
func (o *offerPolicy) rejects(p *Program) bool {
	if until, isLarge := o.largeReplies.Peek(shapeOf(p)); isLarge && time.Now().Before(until) {
		return true
	}
	return len(p.Calls) > rounds.MaxRoundKeys || slices.ContainsFunc(p.Calls, o.rejectsCall)
}

func (o *offerPolicy) rejectsCall(c executor.Call) bool {
	if !c.Command.IsScript && c.Command.HasPlaceholders {
		return true
	}

	key := costKey(c)
	if key == "" {
		return false
	}
	until, isCostly := o.costlyCalls.Peek(key)
	return isCostly && time.Now().Before(until)
}

// MakesOffers reports whether programs are offered to the primary at present. In a full map they are not, because only the
// proxy knows which share of the reserve each may use.
func (e *Engine) MakesOffers() bool {
	return e.options.Release != "" && !e.isMapFull() && !e.offers.isPaused()
}

// offerable returns the first programs, as long as they may be offered.
func (e *Engine) offerable(programs []*Program) []*Program {
	if !e.MakesOffers() {
		return nil
	}

	for i, p := range programs {
		needsProxy := p.HasFailed() || p.offer.isDeclined || p.Tracer != nil || p.NotesUndeclared || p.NeedsRounds()
		if needsProxy || e.offers.rejects(p) {
			return programs[:i]
		}
	}
	return programs
}
