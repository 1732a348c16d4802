package replica

import (
	"context"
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

// write is a transaction on its way.
type write struct {
	txn  *kv.Txn
	size int // bytes that it takes in the journal at most, beside a header
	at   time.Time
	done chan result // capacity 1
	own  bool        // housekeeping: the primary writes it by itself
}

// idCost is more than the id of a transaction takes in its record.
const idCost = 128

type result struct {
	txn *kv.TxnResult
	err error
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

// write has a transaction judged, replicated and committed. It ends after the hold at the latest, also
// if its caller has gone before: to watch for that costs more than to wait.
func (l *primary) write(t *kv.Txn) (*kv.TxnResult, error) {
	w := &write{txn: t, size: t.Size() + idCost, at: time.Now(), done: make(chan result, 1)}
	if err := l.enqueue(w); err != nil {
		return nil, err
	}
	res := <-w.done
	return res.txn, res.err
}

func (l *primary) enqueue(w *write) error {
	core := l.core.lock()
	defer core.unlock()
	g := l.current
	switch {
	case g == nil || !core.Serving():
		return core.notServing()
	case !l.enoughCopies(core):
		return l.tooFewCopies(core)
	case len(g.queue) >= maxQueued || g.queueBytes >= maxQueuedBytes:
		return problem.RetryLater(problem.Overloaded, "%d requests wait to be written", len(g.queue))
	}
	g.queue = append(g.queue, w)
	g.queueBytes += w.size
	g.wake.Ring()
	return nil
}

// enoughCopies tells whether as many replicas are in sync as a write needs.
func (l *primary) enoughCopies(core *locked) bool {
	return len(core.MapConfig().InSync) >= l.settings.copies()
}

func (l *primary) tooFewCopies(core *locked) error {
	return problem.RetryLater(problem.TooFewCopies, "%d replicas are in sync and at least %d must be before a write is taken",
		len(core.MapConfig().InSync), l.settings.copies())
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
