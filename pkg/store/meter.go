package store

import (
	"math/bits"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Costs of work, in steps. One step is a visit to a single key in a range, and takes about 25 ns.
const (
	bytesPerStep     = 256 // key and value bytes compared, copied or hashed
	numbersPerStep   = 32  // numbers in a condition's list
	itemSteps        = 4   // unpacking an entry or change for a response, or handling an operation
	changeSteps      = 32  // writing or deleting an entry, including its history
	searchesPerCount = 6   // counting a range costs this many searches
)

// maxSteps limits a transaction's work, in addition to one visit to each entry in the map.
const maxSteps = 4_000_000

// paceSteps is the number of steps between calls to a [Pacer].
const paceSteps = 16_000

// Pacer throttles the work of a request.
type Pacer interface {
	// Pace may block. If it returns an error, the request fails with that error and has no effect. A write cannot be
	// aborted once it has started modifying the map, so errors are ignored from that point on. Pace is called without
	// holding any of this package's locks.
	Pace() error
}

// Meter measures the work of one request. It is not safe for concurrent use. The zero value has no [Pacer].
//
// A request's size is a poor predictor of its cost, since a single condition may compare every key against a list of
// numbers. Every loop over keys, changes or operations therefore charges its steps to the meter, and stops when the
// meter tells it to. There are two kinds of work:
//   - Work that a request can repeat arbitrarily often: conditions, reads, and searches for keys to delete. These steps
//     are spent from a budget of [maxSteps] plus one visit per entry, and the request is rejected if it exceeds the
//     budget.
//   - Work bounded by the size of the request, map or history. For example, a key is deleted only once, and a
//     historical read undoes each change. Rejecting this work would make it impossible to empty or back up a large map.
//
// Both kinds are paced: the meter calls its pacer, which yields to other requests and cancels abandoned work.
//
// Only the node serving a request meters it. A replica must apply every record that any primary has accepted, so it
// uses a nil Meter, which counts nothing and never stops. See "Request cost" in pkg/kv/DESIGN.md.
type Meter struct {
	pacer         Pacer
	steps         int64 // total work so far
	nextPace      int64 // value of steps at which to call the pacer next
	spent         int64
	maxSpent      int64
	returnedBytes int // size of the entries returned by the transaction so far

	err         error // reason the work must stop
	interrupted bool  // err came from the pacer, so the request is not at fault
	committed   bool  // the request is modifying the map and can no longer be aborted
}

// NewMeter returns a meter that first calls pacer after freeSteps, so cheaper requests are never paced.
func NewMeter(freeSteps int64, pacer Pacer) Meter { return Meter{pacer: pacer, nextPace: freeSteps} }

// Steps returns the number of steps counted so far.
func (m *Meter) Steps() int64 { return m.steps }

// Err returns the reason the work must stop, or nil.
func (m *Meter) Err() error {
	if m == nil {
		return nil
	}
	return m.err
}

// Pace counts n steps that are exempt from the work limit, and reports whether the work may continue.
func (m *Meter) Pace(n int64) bool {
	if m == nil {
		return true
	}
	m.steps += n
	return m.expect(0)
}

// expect calls the pacer now if n more steps would trigger it, and reports whether the work may continue.
func (m *Meter) expect(n int64) bool {
	if m.steps+n > m.nextPace && m.pacer != nil {
		m.callPacer()
	}
	return m.err == nil
}

func (m *Meter) callPacer() {
	m.nextPace = m.steps + paceSteps
	if m.err != nil {
		return
	}

	if err := m.pacer.Pace(); err != nil && !m.committed {
		m.err, m.interrupted = err, true
	}
}

// setLimit sets the work limit for a transaction on s.
func (m *Meter) setLimit(s *state) { m.maxSpent = s.workLimit() }

// workLimit returns the number of repeatable steps that a transaction may spend.
func (s *state) workLimit() int64 { return maxSteps + int64(s.Len()) + s.bytes/bytesPerStep }

// spend charges n steps against the work limit and reports whether the work may continue.
func (m *Meter) spend(n int64) bool {
	if m == nil {
		return true
	}

	m.spent += n
	if m.spent > m.maxSpent && !m.committed {
		m.reject(problem.Errorf(problem.TooLarge,
			"transaction aborted: work limit of %d key visits exceeded; split it, or use fewer or "+
				"shorter ranges, and shorter lists of numbers", m.maxSpent))
	}
	return m.Pace(n)
}

// reject aborts the work with err, unless it has already stopped or can no longer be aborted.
func (m *Meter) reject(err error) {
	if m != nil && m.err == nil && !m.committed {
		m.err = err
	}
}

// commit makes the remaining work uninterruptible, because a partially applied record would diverge from other
// replicas.
func (m *Meter) commit() { m.err, m.committed = nil, true }

// sizeSteps returns the cost of comparing, copying or hashing n bytes.
func sizeSteps(n int) int64 { return int64(n / bytesPerStep) }

// searchSteps returns the cost of finding a key in the tree.
func (s *state) searchSteps(key string) int64 {
	return int64(itemSteps+bits.Len(uint(s.Len()))) * (1 + sizeSteps(len(key)))
}

// countSteps returns the cost of seeking to a range and counting its keys.
func (s *state) countSteps(key, end string) int64 {
	if end == "" {
		return s.searchSteps(key)
	}
	return searchesPerCount / 2 * (s.searchSteps(key) + s.searchSteps(end))
}

// putSteps returns the cost of a put.
func (s *state) putSteps(op *kv.Op) int64 {
	return s.searchSteps(op.Key) + changeSteps + sizeSteps(len(op.Value))
}

// estimateSteps estimates the steps needed to apply a resolved transaction's changes. They cannot be aborted, so the
// pacer must admit them in advance. It also charges the searches for deletions, which every replica repeats, against
// the work limit.
func (s *state) estimateSteps(t *kv.Txn, meter *Meter) (steps int64) {
	ops, _ := takenBranch(t)
	for i := 0; i < len(ops) && meter.Err() == nil; i++ {
		switch op := &ops[i]; op.Kind {
		case kv.OpPut:
			steps += s.putSteps(op)
		case kv.OpDelete:
			if op.End == "" {
				steps += s.searchSteps(op.Key) + changeSteps
			} else if meter.spend(s.countSteps(op.Key, op.End)) {
				steps += s.countSteps(op.Key, op.End) + changeSteps*int64(count(s.tree, op.Key, op.End))
			}
		case kv.OpTxn:
			steps += s.estimateSteps(op.Txn, meter)
		case kv.OpRevoke:
			s.leases.ascendKeys(op.Lease, func(key string) bool {
				steps += s.searchSteps(key) + changeSteps
				return meter.Pace(1)
			})
		case kv.OpCompact:
			steps += s.history.compactionSteps(op.At)
		case kv.OpRestore:
			steps += int64(len(op.Value) / itemSteps) // The entries are not parsed yet and may be small.
		case kv.OpRange, kv.OpGrant, kv.OpCall, kv.OpAdvance: // [Map.check] meters reads in its trial run.
		}
	}
	return steps
}

// compactionSteps returns the cost of compacting the changes before revision at.
func (h *history) compactionSteps(at kv.Revision) (steps int64) {
	h.scanRuns(func(r *Run) bool {
		steps += itemSteps * int64(len(r.changes))
		return r.last() < at
	})
	return steps + itemSteps*int64(len(h.tail))
}

// MeteredReadView is a read view bound to one request's meter. Its methods charge their work to the meter and propagate
// its errors.
type MeteredReadView struct {
	*ReadView
	meter *Meter
	now   kv.Instant // see [MeteredReadView.WithClock]
}

// Metered returns v bound to meter.
func (v *ReadView) Metered(meter *Meter) MeteredReadView {
	return MeteredReadView{ReadView: v, meter: meter}
}

// WithClock returns v with the expiry clock from which its reads compute remaining TTLs. now is as in
// [NextRecord.Clock]. Reads do not hide the keys that are due by then: see [MeteredReadView.DueKeys].
func (v MeteredReadView) WithClock(now kv.Instant) MeteredReadView {
	v.now = now
	return v
}

// Read is [MeteredReadView.Read] without a pacer.
func (v *ReadView) Read(t *kv.Txn) (kv.Outcome, error) { return v.Metered(new(Meter)).Read(t) }

// Range is [MeteredReadView.Range] without a pacer.
func (v *ReadView) Range(r *kv.RangeRequest) (*kv.RangeResult, error) { return v.Metered(nil).Range(r) }

// Watch is [MeteredReadView.Watch] without a pacer.
func (v *ReadView) Watch(w *kv.WatchRequest, limit int, buf *[]*Run) (Events, error) {
	return v.Metered(nil).Watch(w, limit, buf)
}
