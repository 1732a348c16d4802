package server

import (
	"slices"
	"time"

	"understudy.example/client/redis/engine"
)

// Libraries such as ioredis and Lettuce send the commands of all their callers on one connection. If that waited for each
// batch, most callers would wait for two commits. It therefore offers a batch to the primary and keeps reading. The offered
// programs stay at the front of the pipeline until they have their replies, and [pipeline.flush] executes those that have
// not run.

const (
	// overlapTime is how long a connection offers without waiting after its client was last seen to send while it waited. Other
	// clients are served faster by a connection that waits.
	overlapTime = time.Second
	// maxOfferDelay is how long a connection keeps reading while an offer has no outcome. It then waits under the watchdog.
	maxOfferDelay = 100 * time.Millisecond
)

// detectOverlap must be called once all programs of a batch have finished, before their replies are sent.
func (p *pipeline) detectOverlap(programs []*engine.Program) {
	mayWrite := slices.ContainsFunc(programs, (*engine.Program).MayWrite)
	if mayWrite && p.server.options.Engine.MakesOffers() && p.in.hasArrived() {
		p.overlapsUntil = time.Now().Add(overlapTime)
	}
}

// offerRest offers the programs that have not been offered yet. It reports whether the pipeline then has only offers in
// flight, and at least one.
func (p *pipeline) offerRest() bool {
	rest := p.programs[p.offered:]
	if len(rest) == 0 {
		return p.offered > 0
	}

	now := time.Now()
	if p.offered > 0 {
		p.overlapsUntil = now.Add(overlapTime)
	}

	// Tracking keys, and telling whether a client has left during an outage, may have to wait.
	mustWait := p.in.metOutage || slices.ContainsFunc(p.slots[p.offered:], func(s replySlot) bool { return s.isTracked })
	if mustWait || !now.Before(p.overlapsUntil) || !p.cluster.Offer(p.session.ctx, rest, p.in.pendingSince, p.in.wake) {
		return false
	}

	p.offered = len(p.programs)
	return true
}

// patience returns how long the connection may wait for input, if it has offers in flight.
func (p *pipeline) patience() (_ time.Duration, hasOffers bool) {
	since, hasOffers := p.cluster.OldestOffer()
	return max(time.Nanosecond, maxOfferDelay-time.Since(since)), hasOffers
}

// collectOffers delivers the replies that offers have brought so far. It returns false if the pipeline must be flushed.
func (p *pipeline) collectOffers() (mayContinue bool) {
	since, hasOffers := p.cluster.OldestOffer()
	if !hasOffers {
		return true
	}

	ok := p.cluster.SettleOffers()
	if p.mustPutBackTogether() {
		p.recallOutages(since)
		return false
	}

	p.deliverOffered(since)
	if !ok {
		p.recallOutages(since)
		return false
	}

	since, hasOffers = p.cluster.OldestOffer()
	return !hasOffers || time.Since(since) < maxOfferDelay
}

// mustPutBackTogether reports whether the client has left with a finished pop, and with offers in flight that may pop too.
// Putting the earlier elements back first would reverse their order.
func (p *pipeline) mustPutBackTogether() bool {
	_, hasOffers := p.cluster.OldestOffer()
	hasPopped := func(program *engine.Program) bool { return program.PutBack != nil }
	return hasOffers && slices.ContainsFunc(p.programs[:p.offered], hasPopped) && p.in.HasLeft()
}

// awaitOffers waits for the outcome of all offers, and delivers their replies even if the client has left, because a pop
// must then be put back.
func (p *pipeline) awaitOffers() {
	if since, hasOffers := p.cluster.OldestOffer(); hasOffers {
		p.recallOutages(since)
		p.running = p.slots
		_ = p.watchdog.observe(func() error {
			p.cluster.AwaitOffers()
			return nil
		})
		p.deliverOffered(since)
	}
	p.offered = 0
}

// recallOutages makes the pending input date from an offer, whose programs may have to be sent again. Reading on has moved
// that time.
func (p *pipeline) recallOutages(since time.Time) {
	if since.Before(p.in.pendingSince) {
		p.in.pendingSince = since
	}
}

// deliverOffered delivers the first programs that have their reply from an offer, the oldest of which dates from since.
func (p *pipeline) deliverOffered(since time.Time) {
	finished := engine.TakeFinished(p.programs[:p.offered])
	p.deliver(p.programs[:finished], p.slots, time.Since(since))

	p.programs = slices.Delete(p.programs, 0, finished)
	p.slots = slices.Delete(p.slots, 0, finished)
	p.offered -= finished
}
