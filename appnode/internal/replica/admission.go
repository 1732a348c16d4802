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

// This file implements admission control, which prevents expensive requests from monopolizing the CPUs and the writer.
// A [store.Meter] counts each request's work in steps and calls the request's Pace method once its free steps are
// exhausted. Small requests never reach that point.
//
// A read runs on its caller's goroutine. It acquires one of the node's CPU slots for reads and periodically yields it
// to other callers. It is aborted when its context is done.
//
// A write runs on the writer, which must not wait for a slot because that would block all other writes to the map.
// Instead, the writer interrupts a write that holds no slot before it has modified anything. The caller's goroutine
// acquires the node's single write slot and requeues the write, which the writer then evaluates to completion unless
// the caller has canceled. Afterwards the slot remains held for as long as the evaluation took. A map's small writes
// therefore wait for at most one expensive write, and get the writer half of the time.
//
// Reads and writes use separate slots because a write cannot yield. See "Request cost" in pkg/kv/DESIGN.md.

// Work limits, in [store.Meter] steps.
const (
	// freeReadSteps is the work a read may perform without a CPU slot. Thousands of reads can be runnable concurrently,
	// so it is roughly the baseline cost of any request.
	freeReadSteps = 512
	// freeWriteSteps is the work a write may perform without the CPU slot: about a thousand puts. It can be higher than
	// the limit for reads because a map evaluates only one write at a time and [writeQueue] alternates between callers.
	freeWriteSteps = 64_000
	// batchSteps is the work limit of a batch, about 10 ms. It also bounds how much a standby applies while holding the
	// core lock.
	batchSteps = 320_000
)

// maxSlotCooldown limits how long the write slot remains held after a write.
const maxSlotCooldown = 200 * time.Millisecond

// readSlots returns the number of expensive reads that may run concurrently.
func readSlots() int { return max(1, runtime.GOMAXPROCS(0)/2) }

// meteredRead meters one read. It implements [store.Pacer].
type meteredRead struct {
	meter   store.Meter
	ctx     context.Context
	slots   *quota.CPUSlots
	timeout time.Duration  // for each wait for a slot
	slot    *quota.CPUSlot // nil until the free steps are exhausted
}

// beginRead starts metering a read. The caller must call end before blocking on anything other than the core lock.
func (s *Shared) beginRead(ctx context.Context, timeout time.Duration) *meteredRead {
	w := &meteredRead{ctx: ctx, slots: s.readSlots, timeout: timeout}
	w.meter = store.NewMeter(freeReadSteps, w)
	return w
}

// Pace implements [store.Pacer].
func (m *meteredRead) Pace() (err error) {
	if m.slot != nil {
		return m.slot.Yield(m.ctx, m.timeout)
	}
	m.slot, err = m.slots.Acquire(m.ctx, access.CallerFromContext(m.ctx), m.timeout)
	return err
}

// withView returns a read view whose reads are charged to m.
func (m *meteredRead) withView(view *store.ReadView) store.MeteredReadView {
	return view.Metered(&m.meter)
}

func (m *meteredRead) end() { m.slot.Release() }

// errNeedsSlot indicates that a write was interrupted because it is expensive. It is never returned to a client.
var errNeedsSlot = errors.New("expensive write requires the CPU slot")

// meteredWrite meters the write being evaluated. It implements [store.Pacer].
type meteredWrite struct {
	meter     store.Meter
	write     *write
	busySince *timestamp
}

// Pace implements [store.Pacer].
func (w *meteredWrite) Pace() error {
	w.busySince.setNow() // A writer making progress is not stalled, and a standby would take just as long.
	if !w.write.internal && !w.write.holdsSlot() {
		return errNeedsSlot
	}
	return w.write.checkCaller()
}

// holdsSlot reports whether the write's caller holds the CPU slot for expensive writes.
func (w *write) holdsSlot() bool { return w.evalTimeC != nil }

// checkCaller returns an error if the write's caller has canceled. Such a write can be dropped as long as it has not
// modified the map: it leaves no record, so a retry with the same ID is treated as a new request.
func (w *write) checkCaller() error {
	if w.ctx == nil || w.ctx.Err() == nil {
		return nil
	}
	return problem.RetryLater(problem.Overloaded, "request canceled before the request was applied")
}

// writeWithSlot acquires the CPU slot for expensive writes and requeues an interrupted write.
func (p *primary) writeWithSlot(ctx context.Context, w *write) (*kv.TxnResult, error) {
	slot, err := p.opts.Shared.writeSlot.Acquire(ctx, w.caller, max(0, p.settings.requestTimeout()-time.Since(w.queuedAt)))
	if err != nil {
		return nil, err
	}
	w.evalTimeC = make(chan time.Duration, 1)
	if err := p.enqueue(w); err != nil {
		slot.Release()
		return nil, err
	}
	// Do not hold the slot until commit, or one map's slow standby would block the expensive writes of all other maps.
	var res writeResult
	select {
	case elapsed := <-w.evalTimeC:
		time.AfterFunc(min(elapsed, maxSlotCooldown), slot.Release)
		res = <-w.done
	case res = <-w.done:
		slot.Release()
	}
	return res.txn, res.err
}

// execute evaluates w's transaction against the latest state, like [store.Map.Execute], and meters its work.
func (e *primaryEpoch) execute(w *write, next store.NextRecord, buf []byte) (eval store.Evaluation, _ []byte, err error) {
	if err := w.checkCaller(); err != nil {
		return store.Evaluation{Err: err, Interrupted: true}, buf, nil
	}
	if w.isExpiry {
		return e.executeExpiry(w, next, buf)
	}

	var start time.Time
	if w.holdsSlot() {
		start = time.Now()
	}
	metered := &e.metered
	*metered = meteredWrite{meter: store.NewMeter(freeWriteSteps, metered), write: w, busySince: e.busySince}
	if w.txn == expireDedupTxn {
		eval, buf, err = e.latest.ExpireDedupEntries(&metered.meter, next, buf)
	} else {
		eval, buf, err = e.latest.ExecuteMetered(&metered.meter, w.txn, next, buf)
	}
	w.steps += metered.meter.Steps()
	metered.write = nil // Don't pin the request until the next write.
	if eval.IsExpiry {
		w.countExpiryRecord(&eval, len(buf))
	}
	if w.holdsSlot() && !eval.Retry {
		w.evalTimeC <- time.Since(start)
	}
	return eval, buf, err
}

// isLarge reports whether a record that takes the given number of steps to apply must be marked as a large transaction,
// for which a standby releases the core lock. Steps accumulate across records, because a standby applies hundreds at
// a time, and its [applyBudget] only estimates their cost.
func (e *primaryEpoch) isLarge(steps int64) bool {
	e.stepsSinceLarge += steps
	if e.stepsSinceLarge < batchSteps {
		return false
	}
	e.stepsSinceLarge = 0
	return true
}
