package replica

import (
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
)

// This file connects the writer to package evaluator, which runs the Redis programs that proxies offer.
//
// A primary that does not accept offers still passes the request to the store, with no call. The store looks up its ID and
// then declines it. Declining earlier would make the proxy repeat programs that a former primary has run.

// prepareOffers compiles the scripts that w carries, if it is a call. That takes a read slot instead of the writer's time.
func (p *primary) prepareOffers(w *write) (err error) {
	if !w.txn.IsCall() || !p.acceptsOffers() { // The compiler may be what has crashed the last primary.
		return nil
	}

	read := p.opts.Shared.beginRead(w.ctx, p.settings.requestTimeout())
	defer read.end()
	w.offers, err = p.opts.Shared.offers.Prepare(w.txn, read.Pace)
	return err
}

func (p *primary) acceptsOffers() bool {
	core := p.core.lock()
	defer core.unlock()
	if p.current == nil {
		return false
	}

	reason := p.current.offersDeclined(core).Reason
	if reason != "" {
		p.opts.Metrics.barredOffers.WithLabelValues(string(reason)).Inc()
	}
	return reason == ""
}

// bindOffers returns the call that runs w's offers, or nil if it has none or they must be declined.
func (e *primaryEpoch) bindOffers(w *write, acceptsOffers bool) store.Call {
	if w.offers == nil || !acceptsOffers {
		return nil
	}

	if e.evaluator == nil {
		e.evaluator = e.opts.Shared.offers.NewEvaluator(e.opts.Log, e.opts.Metrics.offerPanics.Inc)
	}
	return e.evaluator.Bind(w.offers)
}

const (
	// costlyCallerTime is how long a caller's offers need the slot for expensive writes after one of its programs was costly.
	costlyCallerTime = time.Second
	maxCostlyCallers = 256
)

// costlyCallers remembers whose programs have recently been costly. Taking turns in the queue is not enough for them: on a
// single CPU, another caller's write would also wait for a program each time that it needs the network. It is safe for
// concurrent use.
type costlyCallers struct {
	until *lru.Cache[quota.Caller, time.Time]
}

func newCostlyCallers() costlyCallers {
	until, _ := lru.New[quota.Caller, time.Time](maxCostlyCallers) // It fails only for an invalid size.
	return costlyCallers{until}
}

// note must be called once w has its result.
func (c costlyCallers) note(w *write) {
	if w.offers.WasCostly() {
		c.until.Add(w.caller, time.Now().Add(costlyCallerTime))
	}
}

func (c costlyCallers) contains(caller quota.Caller) bool {
	until, ok := c.until.Peek(caller)
	return ok && time.Now().Before(until)
}
