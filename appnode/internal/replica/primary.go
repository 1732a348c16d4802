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

// primary is what a replica does for clients as primary: it judges their writes, has them
// replicated, and answers. Its methods may be called in any role.
type primary struct {
	opts      *Options
	core      *core
	settings  *settings
	room      *room
	records   *records
	published *published
	streams   *streams

	// alone tells that a read needs no confirm: no other replica is in the view. It is
	// cleared before another one can have been promoted.
	alone atomic.Bool
	began *moment // when the writer began the present batch; none while it rests
	// current is nil while this replica is not primary. The lock of the core guards it.
	current *ownEpoch
}

// ownEpoch is what exists only while this replica is the primary of one epoch. The lock of
// the core guards its fields, except those of the writer.
type ownEpoch struct {
	*primary
	epoch protocol.Epoch
	wake  wake.Bell // the writer has something to do

	queue      []*write // not judged yet
	queueBytes int
	writing    *batch        // on its way to the journal, and not in the tail yet; nil: none
	unsettled  int           // bytes of the records in the tail
	seal       *sealRequest  // not carried out, or not committed up to it yet; nil: none
	opened     chan struct{} // closed when a seal ends; nil: there is none
	// rounds are the confirm rounds that something waits for, by number: the one in flight
	// and the next.
	rounds  []*round
	crowded bool // several requests shared the last round
	leases  leaseClock

	// The writer owns the fields below.
	newest  *store.Map  // the state after the newest record, committed or not
	state   *store.View // the same, after the newest record that the disk has room for
	marks   []mark      // of the history, the oldest first
	forget  kv.Revision // the history before is too old
	several bool        // the last batch had several requests
	clock   clock
}

// begin begins an epoch. It returns the work of its writer.
func (l *primary) begin(epoch protocol.Epoch) (work func(context.Context), err error) {
	newest, err := l.records.judged()
	if err != nil {
		return nil, err
	}
	core := l.core.lock()
	defer core.unlock()
	l.current = &ownEpoch{primary: l, epoch: epoch, wake: wake.NewBell(), newest: newest, state: newest.View(), clock: newClock(newest.MapTime())}
	for _, b := range l.records.tail {
		l.current.unsettled += len(b.chunk.data)
	}
	l.current.leases.begin(newest, time.Now())
	l.streams.begin(core, epoch)
	return l.current.work, nil
}

// end ends the epoch, if there is one, and answers everything that waits for it. The writer may
// still be at work: it finds that it is deposed.
func (l *primary) end(core *locked) {
	g := l.current
	if g == nil {
		return
	}
	g.unseal(core, core.notServing())
	l.current = nil
	l.alone.Store(false)
	deposed := problem.RetryLater(problem.NotPrimary, "the primary was deposed before the request was applied")
	refuse(g.queue, deposed)
	for _, b := range g.unanswered(core) {
		b.fail(deposed)
	}
	l.records.unjudged(core)
	g.failRounds(core)
}

// tick ends what has waited for too long, and sends a confirm when one is due.
func (l *primary) tick(core *locked, now time.Time) {
	if l.current == nil {
		return
	}
	l.current.expire(core, now, l.settings.hold())
	l.current.expireRounds(core, now, l.settings.hold())
	core.Primary().SetRest(len(l.current.leases.leases) == 0 && l.mayRest(core, now))
	l.current.moveLeases(core)
	if core.Primary().ConfirmDue(now) {
		core.Primary().NextConfirm(now)
		l.streams.ring(core)
	}
	l.publish(core)
}

// mayRest returns true if other maps show all standbys that this node is up.
func (l *primary) mayRest(_ *locked, now time.Time) bool {
	rest := true
	for _, c := range l.streams.conns {
		if l.opts.Siblings.takeBeat(c.uuid, l.opts.Map, now) {
			rest = false
		}
	}
	return rest
}

// progressed publishes what an acknowledgement or a sync has committed since the commit seq was
// before.
func (l *primary) progressed(core *locked, before protocol.Seq) {
	if core.Commit() > before {
		l.publish(core)
	}
	l.checkRound(core)
	if core.Pending() {
		l.core.serving.Store(core.Serving())
		l.core.wake.Ring()
	}
}

// publish publishes what is committed. As primary, it also has the new commit seq sent to the standbys.
func (l *primary) publish(core *locked) {
	before := l.records.applied.Position()
	l.records.publish(core)
	if !core.Serving() || l.records.applied.Position() == before {
		return
	}
	if before.Epoch < l.streams.epoch {
		l.streams.ring(core) // a standby sends no query before it has applied the epoch-start
	} else {
		l.streams.ringSoon(core)
	}
}

// answer answers the requests of a committed batch. One that appended records was acknowledged in this
// epoch by all replicas that could have been promoted. One that only refused, or changed nothing, is
// answered after a confirm round, like a read. The state of the batch is published.
func (l *primary) answer(core *locked, b *batch) {
	g := l.current
	if g == nil {
		return
	}
	g.unsettled -= len(b.chunk.data)
	if len(b.granted) > 0 {
		g.startGranted(core, b.granted)
	}
	if len(g.queue) > 0 {
		g.wake.Ring() // the writer may wait for batches to be committed
	}
	switch wrote := len(b.chunk.data) > 0; {
	case len(b.writes) == 0:
	case !wrote && !core.Serving(): // deposed, and about to end the epoch
		b.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the answer was confirmed", l.opts.Name))
	case !wrote && !core.Primary().Alone():
		rd := g.joinRound(core)
		rd.batches = append(rd.batches, b)
	default:
		l.tell(core, b)
	}
}

// tell answers the requests of a batch with their results.
func (l *primary) tell(core *locked, b *batch) {
	h, copies, least := l.published.header(l.published.view.Load()), core.Primary().Copies(), l.settings.copies()
	for _, j := range b.writes {
		if j.wrote && copies < least {
			j.w.done <- result{err: j.w.unknown("the write is on fewer replicas than it was to be")}
			continue
		}
		if j.err != nil {
			j.w.done <- result{err: j.err}
			continue
		}
		h.Revision = j.revision
		j.w.done <- result{txn: &kv.TxnResult{Header: h, Outcome: j.outcome, Copies: copies, Repeated: j.repeated}}
	}
	b.writes = nil
}

// expire answers requests that have waited for longer than hold.
func (g *ownEpoch) expire(core *locked, now time.Time, hold time.Duration) {
	for len(g.queue) > 0 && now.Sub(g.queue[0].at) >= hold {
		w := g.queue[0]
		g.queue[0] = nil
		g.queue = g.queue[1:]
		g.queueBytes -= w.size
		w.done <- result{err: problem.RetryLater(problem.Overloaded, "the request waited for %s and was not begun", hold)}
	}
	for _, b := range g.unanswered(core) {
		if now.Sub(b.at) < hold {
			return
		}
		b.end(problem.RetryLater(problem.Overloaded, "the request had no effect, and has waited for %s for the writes before it", hold),
			"the write has waited for "+hold.String()+" to be on every in-sync replica")
	}
}

// unanswered returns the batches that are not committed yet, in order.
func (g *ownEpoch) unanswered(_ *locked) []*batch {
	if g.writing == nil {
		return g.records.tail
	}
	return append(slices.Clip(g.records.tail), g.writing)
}

// fail answers the requests of a batch that will not be committed in this epoch.
func (b *batch) fail(certain error) {
	b.end(certain, "the primary was deposed before the write was committed")
}

// end answers the requests of a batch whose commit is awaited no longer. What was only
// refused is certainly not applied: it gets the certain error. What was appended, now or by
// an earlier copy of the request, may yet be committed, here or by the next primary.
func (b *batch) end(certain error, unknown string) {
	appended := b.at != (time.Time{})
	for _, j := range b.writes {
		err := certain
		if j.wrote && (appended || j.repeated) {
			err = j.w.unknown(unknown)
		}
		j.w.done <- result{err: err}
	}
	b.writes = nil
}

// round is what waits for one confirm round: a confirm that every standby in the view is to
// answer, sent after everything here had arrived.
type round struct {
	number  uint64
	since   time.Time
	done    chan struct{}
	err     error    // why it will never be confirmed; set before done is closed
	batches []*batch // committed answers that change nothing
	shared  bool     // several requests wait for it
}

// read returns the applied state as soon as every standby in the view has confirmed, after
// this call began, that it still follows this primary.
func (l *primary) read(ctx context.Context) (*store.View, error) {
	if l.alone.Load() {
		// In this order: a state taken before could be of an earlier epoch, and the
		// one taken now is not older than what was applied while alone.
		return l.published.view.Load(), nil
	}
	core := l.lockOpen(ctx)
	if l.current == nil || !core.Serving() {
		err := core.notServing()
		core.unlock()
		return nil, err
	}
	view := l.published.view.Load()
	if core.Primary().Alone() {
		core.unlock()
		return view, nil
	}
	rd, begun := l.current.enterRound(core)
	lone := begun && !l.current.crowded
	if begun && !lone {
		l.streams.ring(core) // the senders let other reads go first
	}
	core.unlock()
	if lone {
		l.streams.push()
	}
	<-rd.done // after the hold at the latest: to watch for the end of the caller costs more
	return view, rd.err
}

// joinRound returns a round whose confirm is sent after this call. This replica must serve.
func (g *ownEpoch) joinRound(core *locked) *round {
	rd, begun := g.enterRound(core)
	if begun {
		g.streams.ring(core)
	}
	return rd
}

// enterRound is joinRound, but leaves it to the caller to have the confirm sent if the round has just begun.
func (g *ownEpoch) enterRound(core *locked) (_ *round, begun bool) {
	now, before := time.Now(), core.Primary().ConfirmNumber()
	if core.Primary().Rouse(now) {
		g.core.wake.Ring()
	}
	n := core.Primary().JoinRound(now)
	begun = core.Primary().ConfirmNumber() > before
	if k := len(g.rounds); k > 0 && g.rounds[k-1].number == n {
		g.rounds[k-1].shared = true
		return g.rounds[k-1], begun
	}
	rd := &round{number: n, since: now, done: make(chan struct{})}
	g.rounds = append(g.rounds, rd)
	return rd, begun
}

// checkRound ends the rounds that the whole view has answered. It is called whenever an answer came or
// the view changed.
func (l *primary) checkRound(core *locked) {
	before := core.Primary().ConfirmNumber()
	confirmed := core.Primary().EndRound(time.Now())
	if core.Primary().ConfirmNumber() > before {
		l.streams.ring(core)
	}
	if g := l.current; g != nil && core.Serving() {
		for len(g.rounds) > 0 && g.rounds[0].number <= confirmed {
			g.endRound(core, g.rounds[0])
			g.rounds = g.rounds[1:]
		}
		g.countLeases(core, confirmed)
	}
	l.alone.Store(core.Primary().Alone())
}

func (g *ownEpoch) endRound(core *locked, rd *round) {
	for _, b := range rd.batches {
		g.tell(core, b)
	}
	g.crowded = rd.shared
	close(rd.done)
}

// expireRounds ends the rounds that have lasted for longer than hold.
func (g *ownEpoch) expireRounds(_ *locked, now time.Time, hold time.Duration) {
	for len(g.rounds) > 0 && now.Sub(g.rounds[0].since) >= hold {
		g.rounds[0].fail(problem.RetryLater(problem.NoPrimary, "%s could not confirm within %s that it is still the primary", g.opts.Name, hold))
		g.rounds = g.rounds[1:]
	}
}

// failRounds ends all rounds: the epoch is over, and none will be confirmed.
func (g *ownEpoch) failRounds(_ *locked) {
	for _, rd := range g.rounds {
		rd.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the answer was confirmed", g.opts.Name))
	}
	g.rounds = nil
}

// fail answers everything that waits for the round.
func (rd *round) fail(err error) {
	for _, b := range rd.batches {
		b.fail(err)
	}
	rd.err = err
	close(rd.done)
}

// sealRequest asks this primary to hand over to a standby. The writer carries it out
// between two batches, so that no batch is half judged.
type sealRequest struct {
	epoch protocol.Epoch
	to    protocol.UUID
	asked bool            // of the core
	done  chan sealResult // capacity 1
}

type sealResult struct {
	position protocol.Position
	err      error
}

// sealFor has the primary of an epoch seal, and returns the position up to which
// everything is committed.
func (l *primary) sealFor(ctx context.Context, epoch protocol.Epoch, to protocol.UUID) (protocol.Position, error) {
	q := &sealRequest{epoch: epoch, to: to, done: make(chan sealResult, 1)}
	if err := l.requestSeal(q); err != nil {
		return protocol.Position{}, err
	}
	select {
	case res := <-q.done:
		return res.position, res.err
	case <-ctx.Done():
		l.cancelSeal(q)
		return protocol.Position{}, problem.Errorf(problem.Overloaded, "%s did not seal in time", l.opts.Name)
	}
}

// requestSeal hands the writer a request to seal.
func (l *primary) requestSeal(q *sealRequest) error {
	core := l.core.lock()
	defer core.unlock()
	switch g := l.current; {
	case g == nil || !core.Serving():
		return core.notServing()
	case g.seal != nil:
		return problem.Errorf(problem.StaleVersion, "%s is being sealed already: wait until that is done", l.opts.Name)
	default:
		g.seal = q
		g.wake.Ring()
		return nil
	}
}

// cancelSeal forgets a request that its caller no longer waits for.
func (l *primary) cancelSeal(q *sealRequest) {
	core := l.core.lock()
	defer core.unlock()
	if l.current != nil && l.current.seal == q {
		l.current.seal = nil
	}
}

// trySeal carries out a request to seal, and tells whether the writer must pause. The writer calls it
// between two batches.
func (g *ownEpoch) trySeal(core *locked) (sealed bool) {
	q := g.seal
	if q == nil || q.asked {
		return core.Primary().Sealed()
	}
	q.asked = true
	if err := core.Primary().Seal(q.epoch, q.to, time.Now()); err != nil {
		g.endSeal(sealResult{err: err})
	} else if g.opened == nil {
		g.opened = make(chan struct{})
	}
	g.core.wake.Ring()
	return core.Primary().Sealed()
}

// sealed answers the request to seal: everything is committed.
func (l *primary) sealed(at protocol.Position) {
	core := l.core.lock()
	if l.current != nil {
		l.current.endSeal(sealResult{position: at})
	}
	core.unlock()
	l.opts.Log.Info().Stringer("position", at).Msg("sealed, everything is committed")
}

// reopen ends a seal: reads and writes go on.
func (l *primary) reopen() {
	core := l.core.lock()
	defer core.unlock()
	if l.current != nil {
		l.current.unseal(core, problem.Errorf(problem.StaleVersion, "%s has reopened", l.opts.Name))
		l.current.wake.Ring()
	}
}

// unseal ends the wait for the seal and under it.
func (g *ownEpoch) unseal(_ *locked, why error) {
	g.endSeal(sealResult{err: why})
	if g.opened != nil {
		close(g.opened)
		g.opened = nil
		g.leases.skip(time.Now()) // no lease could be renewed
	}
}

func (g *ownEpoch) endSeal(res sealResult) {
	if g.seal != nil {
		g.seal.done <- res
		g.seal = nil
	}
}

// lockOpen takes the lock as soon as no seal is in the way, or ctx has ended.
func (l *primary) lockOpen(ctx context.Context) *locked {
	for {
		core := l.core.lock()
		if l.current == nil || l.current.opened == nil || ctx.Err() != nil {
			return core
		}
		opened := l.current.opened
		core.unlock()
		select {
		case <-opened:
		case <-ctx.Done():
		}
	}
}
