package replica

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// primary is the part of a replica that serves clients as the primary. It exists in every role, and refuses requests
// in the others. The state of one epoch is in primaryEpoch.
type primary struct {
	opts      *Options
	core      *core
	settings  *settings
	space     *diskSpace
	records   *records
	published *published
	streams   *streams

	// alone is set while this primary serves and no standby is in its view. Reads then need neither a confirm round
	// nor the lock. It is cleared before the addition of a standby is proposed, so before that standby can be
	// promoted.
	alone     atomic.Bool
	busySince *timestamp // when the writer began the present batch, or last made progress; unset between batches
	// roundTimer wakes the control loop when an overlapping round is due. The core's lock guards roundTimerSet.
	roundTimer    *time.Timer
	roundTimerSet bool
	// current is nil while this replica is not the primary. The core's lock guards it.
	current *primaryEpoch
}

// primaryEpoch is the state that lasts for one epoch as primary. Each epoch gets a new value, so no request, confirm
// round or lease timer can reach the next epoch by mistake.
type primaryEpoch struct {
	*primary
	epoch protocol.Epoch
	wake  wake.Notifier // wakes the writer

	// The core's lock guards the fields from here to leaseClock.
	queue            writeQueue
	expiryQueuedAt   time.Time       // see queueExpiry
	inFlight         *batch          // the batch that is being written and is not in the tail yet, or nil
	uncommittedBytes int             // the size of the records in the tail
	quiesce          *quiesceRequest // the request to seal that is not answered yet, or nil
	unquiesced       chan struct{}   // closed when the present seal ends; nil if there is none
	// rounds are the confirm rounds that have waiters, in order: those in flight, and the next one.
	rounds          []*readIndexRound
	lastRoundShared bool // the last round had several waiters
	leaseClock      leaseClock

	// The writer owns the fields below, and uses them without the lock.
	latest          *store.Map      // the state after all evaluated requests, committed or not
	lastAppended    *store.ReadView // the state after the last batch in the journal; newest falls back to it
	lastBatchShared bool            // the last batch had several requests
	work            writeWork       // of the write that is being evaluated; it is here to save an allocation for each
	stepsSinceLarge int64           // the work of applying the records after the last large transaction
	revisionSamples []revisionSample
	compactTo       kv.Revision // the history before this revision is too old, or too large for a node
	mapClock        mapClock
}

// hasEnded reports whether the control loop has ended the epoch. The writer can outlive that moment, so it
// checks before it uses the queue or the tail.
func (e *primaryEpoch) hasEnded(_ *lockedCore) bool { return e.current != e }

// begin begins an epoch, and returns the function that runs its writer.
func (p *primary) begin(epoch protocol.Epoch) (work func(context.Context), err error) {
	latest, err := p.records.evaluateTail()
	if err != nil {
		return nil, err
	}
	core := p.core.lock()
	defer core.unlock()
	p.current = &primaryEpoch{
		primary: p, epoch: epoch, wake: wake.NewNotifier(),
		latest: latest, lastAppended: latest.ReadView(), mapClock: newMapClock(latest.MapTime()),
	}
	for _, b := range p.records.tail {
		p.current.uncommittedBytes += len(b.chunk.data)
	}
	p.current.leaseClock.resume(latest, time.Now())
	p.streams.begin(core, epoch)
	return p.current.runWriter, nil
}

// end ends the present epoch, if there is one, and answers all requests that wait in it. It does not wait for the
// writer.
func (p *primary) end(core *lockedCore) {
	e := p.current
	if e == nil {
		return
	}
	e.unquiesce(core, core.notServingError())
	p.current = nil
	p.alone.Store(false)
	deposed := problem.RetryLater(problem.NotPrimary, "the primary was deposed before the request was applied")
	rejectAll(e.queue.writes, deposed)
	for _, b := range e.uncommitted(core) {
		b.fail(deposed)
	}
	p.records.dropTailStates(core)
	e.failRounds(core)
}

// tick does the primary's periodic work: it answers requests that have waited too long, and begins the confirm rounds
// that no read has asked for.
func (p *primary) tick(core *lockedCore, now time.Time) {
	if p.current == nil {
		return
	}
	p.current.expireWrites(core, now, p.settings.requestTimeout())
	p.current.expireRounds(core, now, p.settings.requestTimeout())
	core.Primary().AllowIdle(len(p.current.leaseClock.leases) == 0 && p.canIdle(core, now))
	p.current.beginLeaseRound(core)
	if core.Primary().ConfirmDue(now) {
		core.Primary().BeginRound(now)
		p.streams.wakeSenders(core)
	}
	p.publish(core)
}

// canIdle reports whether other maps send the keepalives to all standbys of this one. It claims those that no other
// map sends.
func (p *primary) canIdle(_ *lockedCore, now time.Time) bool {
	rest := true
	for _, c := range p.streams.conns {
		if p.opts.Siblings.claimKeepalive(c.uuid, p.opts.Map, now) {
			rest = false
		}
	}
	return rest
}

// afterProgress is called after an event that may have committed records, completed a confirm round or caused
// effects. The commit seq was at before when the event began.
func (p *primary) afterProgress(core *lockedCore, before protocol.Seq) {
	if core.Commit() > before {
		p.publish(core)
	}
	p.completeRounds(core)
	if core.Pending() {
		p.core.serving.Store(core.Serving())
		p.core.wake.Notify()
	}
}

// publish publishes the committed records. At a serving primary it also has the new commit seq sent to the standbys.
func (p *primary) publish(core *lockedCore) {
	before := p.records.applied.Position()
	p.records.publish(core)
	if !core.Serving() || p.records.applied.Position() == before {
		return
	}
	if before.Epoch < p.streams.epoch {
		// This commit must not be delayed. A standby sends no query before it has applied the epoch-start.
		p.streams.wakeSenders(core)
	} else {
		p.streams.scheduleCommit(core)
	}
}

// completeBatch answers the requests of a committed batch, whose state is published.
//
// If the batch has records, every replica that could have been promoted has acknowledged them in this epoch. That
// proves that this replica was still the primary. A batch without records has no such proof, although its answers
// show something of the state. So it waits for a confirm round, like a read.
func (p *primary) completeBatch(core *lockedCore, b *batch) {
	e := p.current
	if e == nil {
		return
	}
	e.uncommittedBytes -= len(b.chunk.data)
	if len(b.granted) > 0 {
		e.restartGranted(core, b.granted)
	}
	if len(e.queue.writes) > 0 {
		e.wake.Notify() // The writer may have paused at the limit of uncommitted batches.
	}
	switch wrote := len(b.chunk.data) > 0; {
	case len(b.writes) == 0:
	case !wrote && !core.Serving(): // The control loop is about to end the epoch.
		b.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the response was confirmed", p.opts.Name))
	case !wrote && !core.Primary().Alone():
		round := e.joinRound(core)
		round.batches = append(round.batches, b)
	default:
		p.sendResults(core, b)
	}
}

// sendResults answers the requests of a batch with their results. If the view has become smaller than the required
// number of copies, the writes are committed but must not be reported as successful.
func (p *primary) sendResults(core *lockedCore, b *batch) {
	h := p.published.header(p.published.view.Load())
	replicas, required := core.Primary().Replicas(), p.settings.minReplicas()
	for _, ew := range b.writes {
		if ew.wrote && replicas < required {
			err := ew.request.outcomeUnknown("the write reached fewer replicas than required")
			ew.request.done <- writeResult{err: err}
			continue
		}
		if ew.err != nil {
			ew.request.done <- writeResult{err: ew.err}
			continue
		}
		h.Revision = ew.revision
		res := &kv.TxnResult{Header: h, Outcome: ew.outcome, Replicas: replicas, Duplicate: ew.repeated}
		ew.request.done <- writeResult{txn: res}
	}
	b.writes = nil
}

// expireWrites answers the requests that have waited for the hold timeout, in the queue or for their commit. The
// records of the latter stay in the tail, and may still be committed.
func (e *primaryEpoch) expireWrites(core *lockedCore, now time.Time, timeout time.Duration) {
	if late := e.queue.remove(func(w *write) bool { return now.Sub(w.queuedAt) >= timeout }); len(late) > 0 {
		rejectAll(late, problem.RetryLater(problem.Overloaded, "request timed out after %s in the write queue", timeout))
	}
	for _, b := range e.uncommitted(core) {
		if now.Sub(b.registeredAt) < timeout {
			return
		}
		notApplied := problem.RetryLater(problem.Overloaded,
			"request had no effect: timed out after %s waiting for earlier writes to commit", timeout)
		b.abandon(notApplied, "write timed out after "+timeout.String()+" waiting for all in-sync replicas")
	}
}

// uncommitted returns the batches that wait for their commit, in order.
func (e *primaryEpoch) uncommitted(_ *lockedCore) []*batch {
	if e.inFlight == nil {
		return e.records.tail
	}
	return append(slices.Clip(e.records.tail), e.inFlight)
}

// fail is abandon for a batch whose primary was deposed.
func (b *batch) fail(notApplied error) {
	b.abandon(notApplied, "the primary was deposed before the write was committed")
}

// abandon answers the requests of a batch without waiting for its commit. A request that certainly has no effect gets
// notApplied. A request whose change may be in the journal, from this attempt or an earlier one, gets outcome_unknown
// with the reason unknownReason. This primary or the next one may still commit it.
func (b *batch) abandon(notApplied error, unknownReason string) {
	appended := b.registeredAt != (time.Time{})
	for _, ew := range b.writes {
		err := notApplied
		if ew.wrote && (appended || ew.repeated) {
			err = ew.request.outcomeUnknown(unknownReason)
		}
		ew.request.done <- writeResult{err: err}
	}
	b.writes = nil
}

// readIndexRound holds the requests that wait for one confirm round.
//
// A primary cannot answer a read from its memory alone. The monitor may have promoted a standby, which may have
// acknowledged newer writes. So the primary sends a numbered confirm to its standbys, and waits until all in the view
// have answered. Only one of them can have been promoted, and it would have stopped answering in this epoch first. A
// timed read lease would save the round trip, but it would be wrong after a clock has stopped. See
// pkg/protocol/DESIGN.md, section 4.
//
// The invariant is that a request waits for a confirm that is sent after the request arrived. It must not join the
// round in flight: a standby may have answered that round, and been promoted since. So all requests that arrive
// during a round share the next one, which bounds the cost. On a slow link, that round starts after a short delay and
// overlaps the earlier ones.
//
// Linearizable reads, requests for leases, and batches without records wait for rounds. The lease clock moves with
// them.
//
// The state machine numbers the rounds and counts the answers. The goroutine that brings the last answer, or a
// smaller view, ends the round in completeRounds. A round fails after the hold timeout, or with its epoch. The core's
// lock guards the fields, but a waiter may read err without it once done is closed.
type readIndexRound struct {
	number    uint64
	startedAt time.Time // when its first waiter arrived
	done      chan struct{}
	err       error    // why the round has failed, or nil
	batches   []*batch // committed batches without records, which are answered when the round ends
	shared    bool     // it has several waiters
}

// read returns the state for a linearizable read, after a confirm round.
func (p *primary) read(ctx context.Context) (*store.ReadView, error) {
	if p.alone.Load() {
		// The state must be loaded after the flag. One that was loaded before could be from before this epoch, and
		// lack acknowledged writes.
		return p.published.view.Load(), nil
	}
	core := p.lockUnquiesced(ctx)
	if p.current == nil || !core.Serving() {
		err := core.notServingError()
		core.unlock()
		return nil, err
	}
	view := p.published.view.Load()
	if core.Primary().Alone() {
		core.unlock()
		return view, nil
	}
	round, started := p.current.enterRound(core)
	// Without load, this goroutine sends the confirm itself, which saves waking the senders. Under load the senders
	// do it: they yield first, so that other reads can get as far as joining a round.
	lone := started && !p.current.lastRoundShared
	if started && !lone {
		p.streams.wakeSenders(core)
	}
	core.unlock()
	if lone {
		p.streams.push()
	}
	// The round ends after the hold timeout at the latest. To watch ctx as well would cost more than the wait.
	<-round.done
	return view, round.err
}

// joinRound returns a round whose confirm is sent after this call. The primary must be serving.
func (e *primaryEpoch) joinRound(core *lockedCore) *readIndexRound {
	round, started := e.enterRound(core)
	if started {
		e.streams.wakeSenders(core)
	}
	return round
}

// enterRound is joinRound without waking the senders. If begun is true, the caller must have the confirm sent.
func (e *primaryEpoch) enterRound(core *lockedCore) (_ *readIndexRound, started bool) {
	now, before := time.Now(), core.Primary().LatestRound()
	if core.Primary().MarkActive(now) {
		e.core.wake.Notify()
	}
	n := core.Primary().JoinRound(now)
	started = core.Primary().LatestRound() > before
	e.scheduleRound(core)
	if k := len(e.rounds); k > 0 && e.rounds[k-1].number == n {
		e.rounds[k-1].shared = true
		return e.rounds[k-1], started
	}
	round := &readIndexRound{number: n, startedAt: now, done: make(chan struct{})}
	e.rounds = append(e.rounds, round)
	return round, started
}

// scheduleRound sets roundTimer if requests are waiting for a round that has not started. A running timer is never
// stopped or moved: on a fast link nearly every round starts before it fires, and resetting it each time costs CPU.
func (p *primary) scheduleRound(core *lockedCore) {
	if p.roundTimerSet {
		return
	}
	if at, ok := core.Primary().NextRoundAt(); ok {
		p.roundTimerSet = true
		p.roundTimer.Reset(time.Until(at))
	}
}

// handleRoundTimer starts the next round if it is due.
func (p *primary) handleRoundTimer() {
	core := p.core.lock()
	defer core.unlock()
	p.roundTimerSet = false
	p.completeRounds(core)
}

// completeRounds ends the rounds that the whole view has answered, and begins the next one if it is due. It must
// be called after each answer, and after each change of the view.
func (p *primary) completeRounds(core *lockedCore) {
	before := core.Primary().LatestRound()
	confirmed := core.Primary().EndRound(time.Now())
	if core.Primary().LatestRound() > before {
		p.streams.wakeSenders(core)
	}
	p.scheduleRound(core)
	if e := p.current; e != nil && core.Serving() {
		for len(e.rounds) > 0 && e.rounds[0].number <= confirmed {
			e.endRound(core, e.rounds[0])
			e.rounds = e.rounds[1:]
		}
		e.advanceLeaseClock(core, confirmed)
	}
	p.alone.Store(core.Primary().Alone())
}

// endRound releases the waiters of a confirmed round.
func (e *primaryEpoch) endRound(core *lockedCore, round *readIndexRound) {
	for _, b := range round.batches {
		e.sendResults(core, b)
	}
	e.lastRoundShared = round.shared
	close(round.done)
}

// expireRounds fails the rounds that have lasted for the hold timeout.
func (e *primaryEpoch) expireRounds(_ *lockedCore, now time.Time, timeout time.Duration) {
	for len(e.rounds) > 0 && now.Sub(e.rounds[0].startedAt) >= timeout {
		e.rounds[0].fail(problem.RetryLater(problem.NoPrimary,
			"%s could not confirm within %s that it is still the primary", e.opts.Name, timeout))
		e.rounds = e.rounds[1:]
	}
}

// failRounds fails all rounds at the end of the epoch.
func (e *primaryEpoch) failRounds(_ *lockedCore) {
	for _, round := range e.rounds {
		round.fail(problem.RetryLater(problem.NotPrimary,
			"%s was deposed before the response was confirmed", e.opts.Name))
	}
	e.rounds = nil
}

// fail answers all waiters of the round with err.
func (r *readIndexRound) fail(err error) {
	for _, b := range r.batches {
		b.fail(err)
	}
	r.err = err
	close(r.done)
}

// quiesceRequest asks the primary to pause for a switchover (pkg/protocol/DESIGN.md, section 6).
//
// The writer passes it to the state machine between two batches. At any other time a batch could be evaluated and not
// yet appended, and the sealed position would miss it. The control loop answers the request once the whole journal is
// committed. New requests wait until the epoch ends or the primary reopens.
type quiesceRequest struct {
	epoch               protocol.Epoch
	to                  protocol.UUID
	submitted           bool               // the state machine has received it
	checkpointAttempted bool               // the writer has tried to record the lease clock, or need not
	done                chan quiesceResult // has capacity 1, so that the answer never blocks
}

type quiesceResult struct {
	position protocol.Position
	err      error
}

// quiesceFor implements [Replica.Quiesce].
func (p *primary) quiesceFor(ctx context.Context, epoch protocol.Epoch, to protocol.UUID) (protocol.Position, error) {
	req := &quiesceRequest{epoch: epoch, to: to, done: make(chan quiesceResult, 1)}
	if err := p.requestQuiesce(req); err != nil {
		return protocol.Position{}, err
	}
	select {
	case res := <-req.done:
		return res.position, res.err
	case <-ctx.Done():
		p.cancelQuiesce(req)
		return protocol.Position{}, problem.Errorf(problem.Overloaded, "%s timed out while quiescing", p.opts.Name)
	}
}

// requestQuiesce passes a request to the writer. Only one can wait at a time.
func (p *primary) requestQuiesce(req *quiesceRequest) error {
	core := p.core.lock()
	defer core.unlock()
	switch e := p.current; {
	case e == nil || !core.Serving():
		return core.notServingError()
	case e.quiesce != nil:
		return problem.Errorf(problem.StaleVersion, "%s is already quiescing: wait for it to finish", p.opts.Name)
	default:
		e.quiesce = req
		e.wake.Notify()
		return nil
	}
}

// cancelQuiesce drops a request whose caller has given up. A seal that has begun goes on until the state machine ends
// it.
func (p *primary) cancelQuiesce(req *quiesceRequest) {
	core := p.core.lock()
	defer core.unlock()
	if p.current != nil && p.current.quiesce == req {
		p.current.quiesce = nil
	}
}

// tryQuiesce submits a waiting request to the state machine, and reports whether the primary is sealed. The writer calls
// it between two batches.
func (e *primaryEpoch) tryQuiesce(core *lockedCore) (quiesced bool) {
	req := e.quiesce
	if req == nil || req.submitted {
		return core.Primary().Quiesced()
	}
	req.submitted = true
	if err := core.Primary().Quiesce(req.epoch, req.to, time.Now()); err != nil {
		e.completeQuiesce(quiesceResult{err: err})
	} else if e.unquiesced == nil {
		e.unquiesced = make(chan struct{})
	}
	e.core.wake.Notify()
	return core.Primary().Quiesced()
}

// reportQuiesced answers the request to seal: all records up to at are committed.
func (p *primary) reportQuiesced(at protocol.Position) {
	core := p.core.lock()
	if p.current != nil {
		p.current.completeQuiesce(quiesceResult{position: at})
	}
	core.unlock()
	p.opts.Log.Info().Stringer("position", at).Msg("quiesced, all records committed")
}

// reopen ends a seal after which no standby has taken over. Reads and writes go on.
func (p *primary) reopen() {
	core := p.core.lock()
	defer core.unlock()
	if p.current != nil {
		p.current.unquiesce(core, problem.Errorf(problem.StaleVersion, "%s has resumed serving", p.opts.Name))
		p.current.wake.Notify()
	}
}

// unquiesce fails a waiting request to seal with why, and releases the requests that the seal has held up.
func (e *primaryEpoch) unquiesce(_ *lockedCore, why error) {
	e.completeQuiesce(quiesceResult{err: why})
	if e.unquiesced != nil {
		close(e.unquiesced)
		e.unquiesced = nil
		e.leaseClock.skipTo(time.Now()) // No lease could be renewed under the seal.
	}
}

// completeQuiesce answers the waiting request to seal, if there is one.
func (e *primaryEpoch) completeQuiesce(res quiesceResult) {
	if e.quiesce != nil {
		e.quiesce.done <- res
		e.quiesce = nil
	}
}

// lockUnquiesced waits until the primary is not sealed or ctx has ended, and returns with the core's lock.
func (p *primary) lockUnquiesced(ctx context.Context) *lockedCore {
	for {
		core := p.core.lock()
		if p.current == nil || p.current.unquiesced == nil || ctx.Err() != nil {
			return core
		}
		opened := p.current.unquiesced
		core.unlock()
		select {
		case <-opened:
		case <-ctx.Done():
		}
	}
}
