package replica

import (
	"context"
	"errors"
	"runtime"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// This file keeps costly requests from taking the processors and the writer. A [store.Meter] counts the work of each
// request in steps, and calls the request's method Pace when the free steps are used up. Small requests never get there.
//
// A read runs in its caller's goroutine. It waits for one of the node's turns for reads, and yields it to other callers
// as it goes. It ends when its context does.
//
// A write runs in the writer, which must not wait for a turn: all other writes of the map would wait too. So the writer
// stops a write that has none, before it has changed anything. The caller's goroutine waits for the node's one turn for
// writes, and queues the write again. The writer then evaluates it without a pause, unless its caller has gone.
// Afterwards the turn stays taken for as long again. So the small writes of a map wait for one costly write at most, and
// have the writer for half of the time.
//
// Reads and writes have separate turns, because a write cannot yield. See pkg/kv/DESIGN.md, section 7.

// Amounts of work, in the steps of a [store.Meter].
const (
	// freeReadSteps is what a read may do without a turn. Thousands of reads can be runnable at once, so it is about
	// what any request costs anyway.
	freeReadSteps = 512
	// freeWriteSteps is what a write may do without the turn: about a thousand puts. It can be higher than for reads,
	// because a map evaluates only one write at a time, and [writeQueue] makes the callers alternate.
	freeWriteSteps = 64_000
	// batchSteps is the work after which a batch ends. It also bounds what a standby applies while it holds the core's
	// lock. It takes about 10 ms.
	batchSteps = 320_000
)

// maxSlotCooldown bounds how long the turn for writes stays taken after a write.
const maxSlotCooldown = 200 * time.Millisecond

// readSlots returns how many costly reads may run at a time.
func readSlots() int { return max(1, runtime.GOMAXPROCS(0)/2) }

// readWork is the work of one read. It implements [store.Pacer].
type readWork struct {
	meter   store.Meter
	ctx     context.Context
	slots   *quota.CPUSlots
	timeout time.Duration  // of each wait for a turn
	slot    *quota.CPUSlot // nil until the free steps are used up
}

// beginRead returns the work of a read. The caller must end it before it waits for anything but the core's lock.
func (s *Siblings) beginRead(ctx context.Context, timeout time.Duration) *readWork {
	w := &readWork{ctx: ctx, slots: s.readSlots, timeout: timeout}
	w.meter = store.NewMeter(freeReadSteps, w)
	return w
}

// Pace implements [store.Pacer].
func (w *readWork) Pace() (err error) {
	if w.slot != nil {
		return w.slot.Yield(w.ctx, w.timeout)
	}
	w.slot, err = w.slots.Acquire(w.ctx, access.CallerOf(w.ctx), w.timeout)
	return err
}

// on returns a view whose reads count as this work.
func (w *readWork) on(view *store.ReadView) store.MeteredReadView { return view.Metered(&w.meter) }

func (w *readWork) end() { w.slot.Release() }

// errNeedsSlot means that a write was stopped because it is costly. It never reaches a client.
var errNeedsSlot = errors.New("expensive write requires the CPU slot")

// writeWork is the work of the write that the writer evaluates. It implements [store.Pacer].
type writeWork struct {
	meter     store.Meter
	write     *write
	busySince *timestamp
}

// Pace implements [store.Pacer].
func (w *writeWork) Pace() error {
	w.busySince.setNow() // A writer that makes progress is not stalled. A standby would need as long for the same write.
	if !w.write.internal && !w.write.holdsSlot() {
		return errNeedsSlot
	}
	return w.write.checkCaller()
}

// holdsSlot reports whether the caller of the write has the turn for costly writes.
func (w *write) holdsSlot() bool { return w.evaluated != nil }

// checkCaller returns an error if the caller of the write has gone. Such a write can be dropped until it changes the
// map: it has no record then, so a repetition with its id is new.
func (w *write) checkCaller() error {
	if w.ctx == nil || w.ctx.Err() == nil {
		return nil
	}
	return problem.RetryLater(problem.Overloaded, "request canceled before the request was applied")
}

// writeWithSlot waits for the turn for costly writes, and queues a stopped write again.
func (p *primary) writeWithSlot(ctx context.Context, w *write) (*kv.TxnResult, error) {
	slot, err := p.opts.Siblings.writeSlot.Acquire(ctx, w.caller, max(0, p.settings.requestTimeout()-time.Since(w.queuedAt)))
	if err != nil {
		return nil, err
	}
	w.evaluated = make(chan time.Duration, 1)
	if err := p.enqueue(w); err != nil {
		slot.Release()
		return nil, err
	}
	// The turn does not wait for the commit: a slow standby of one map would hold up the costly writes of all others.
	var res writeResult
	select {
	case took := <-w.evaluated:
		time.AfterFunc(min(took, maxSlotCooldown), slot.Release)
		res = <-w.done
	case res = <-w.done:
		slot.Release()
	}
	return res.txn, res.err
}

// execute evaluates the transaction of a write on the newest state, as [store.Map.Execute] does, and counts its work.
func (e *primaryEpoch) execute(w *write, next store.NextRecord, buf []byte) (v store.Evaluation, _ []byte, err error) {
	if err := w.checkCaller(); err != nil {
		return store.Evaluation{Err: err, Interrupted: true}, buf, nil
	}
	var start time.Time
	if w.holdsSlot() {
		start = time.Now()
	}
	work := &e.work
	*work = writeWork{meter: store.NewMeter(freeWriteSteps, work), write: w, busySince: e.busySince}
	if w.txn == expireDedupTxn {
		v, buf, err = e.latest.ExpireDedupEntries(&work.meter, next, buf)
	} else {
		v, buf, err = e.latest.ExecuteMetered(&work.meter, w.txn, next, buf)
	}
	w.steps += work.meter.Steps()
	work.write = nil // Otherwise the request would stay in memory until the next one.
	if w.holdsSlot() && !v.Retry {
		w.evaluated <- time.Since(start)
	}
	return v, buf, err
}

// isLarge reports whether a record that takes so many steps to apply must be marked as a large transaction. A standby
// releases the core's lock for such a record. The steps add up, because a standby that is behind applies thousands of
// records at once. With the lock, it would answer neither its primary nor the monitors meanwhile.
func (e *primaryEpoch) isLarge(steps int64) bool {
	e.stepsSinceLarge += steps
	if e.stepsSinceLarge < batchSteps {
		return false
	}
	e.stepsSinceLarge = 0
	return true
}
