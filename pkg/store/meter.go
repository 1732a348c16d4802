package store

import (
	"math/bits"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// The costs of work, in steps. A step is the look at one key of a range, and takes about 25 ns.
const (
	bytesPerStep    = 256 // of keys and values that are compared, copied or hashed
	numbersPerStep  = 32  // of the list of a condition
	itemSteps       = 4   // to unpack an entry or a change for an answer, or to handle an operation
	changeSteps     = 32  // to write or delete an entry, and to add that to the history
	searchesToCount = 6   // counting the keys of a range costs as much as so many searches
)

// maxSteps bounds the work of a transaction, beyond one look at each entry of the map.
const maxSteps = 4_000_000

// paceSteps is the work between two calls of a [Pacer].
const paceSteps = 16_000

// Pacer decides when the work of a request may go on.
type Pacer interface {
	// Pace may wait. If it returns an error, the request ends with it, and has changed nothing. A write cannot be
	// ended once it has begun to change the map: errors are ignored from then on. No lock of this package is held.
	Pace() error
}

// Meter counts the work of one request. It is not safe for concurrent use. The zero value has no [Pacer].
//
// The size of a request says little about its cost: one condition may compare every key with a list of numbers. So each
// loop over keys, changes or operations adds its steps to the meter, and stops if the meter says so. There are two
// kinds of steps:
//   - A request can repeat some work as often as it likes: conditions, reads, and the search for keys to delete. These
//     steps are *spent*. Above [maxSteps] and one look at each entry, the request is refused.
//   - Other work is bounded by the size of the request, the map or its history: a key is deleted only once, and a read
//     of an earlier revision undoes each change. To refuse it would keep a large map from being emptied or saved.
//
// Both kinds are *paced*: the meter calls its pacer, which lets other requests run, and ends abandoned work.
//
// Only the node that serves a request has a meter. A replica must apply every record that any primary has accepted, so
// it uses a nil Meter, which counts nothing and never stops. See section 7 of pkg/kv/DESIGN.md.
type Meter struct {
	pacer    Pacer
	steps    int64 // all work so far
	nextPace int64 // the value of steps at which the pacer is called
	spent    int64
	maxSpent int64
	returned int // the size of the entries that the transaction returns, as far as it has run

	err         error // why the work must stop
	interrupted bool  // err is from the pacer, and says nothing about the request
	committed   bool  // the request changes the map, and cannot be stopped any more
}

// NewMeter returns a meter that first calls its pacer after freeSteps. A request with less work never does.
func NewMeter(freeSteps int64, pacer Pacer) Meter { return Meter{pacer: pacer, nextPace: freeSteps} }

// Steps returns the work so far.
func (m *Meter) Steps() int64 { return m.steps }

// Err returns why the work must stop, or nil.
func (m *Meter) Err() error {
	if m == nil {
		return nil
	}
	return m.err
}

// Pace counts n steps that are never refused, and reports whether the work may go on.
func (m *Meter) Pace(n int64) bool {
	if m == nil {
		return true
	}
	m.steps += n
	return m.expect(0)
}

// expect calls the pacer now if n more steps would. It reports whether the work may go on.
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

// bound sets how many steps a transaction on a state may spend.
func (m *Meter) bound(s *state) { m.maxSpent = maxSteps + int64(s.Len()) + s.bytes/bytesPerStep }

// spend counts n steps towards the bound, and reports whether the work may go on.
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

// reject stops the work with err, unless it has stopped already or cannot be stopped.
func (m *Meter) reject(err error) {
	if m != nil && m.err == nil && !m.committed {
		m.err = err
	}
}

// commit lets all further work go on. A record that is applied in part would differ from that of other replicas.
func (m *Meter) commit() { m.err, m.committed = nil, true }

// sizeSteps returns the cost of comparing, copying or hashing n bytes.
func sizeSteps(n int) int64 { return int64(n / bytesPerStep) }

// searchSteps returns the cost of finding a key in the tree.
func (s *state) searchSteps(key string) int64 {
	return int64(itemSteps+bits.Len(uint(s.Len()))) * (1 + sizeSteps(len(key)))
}

// countSteps returns the cost of finding a range and counting its keys.
func (s *state) countSteps(key, end string) int64 {
	if end == "" {
		return s.searchSteps(key)
	}
	return searchesToCount / 2 * (s.searchSteps(key) + s.searchSteps(end))
}

// putSteps returns the cost of a put.
func (s *state) putSteps(op *kv.Op) int64 {
	return s.searchSteps(op.Key) + changeSteps + sizeSteps(len(op.Value))
}

// forecast returns about how many steps the changes of a resolved transaction will take. They cannot be stopped, so the
// pacer must agree before they begin. It also spends the searches of deletions, which every replica repeats.
func (s *state) forecast(t *kv.Txn, meter *Meter) (steps int64) {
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
			steps += s.forecast(op.Txn, meter)
		case kv.OpRevoke:
			s.leases.ascendKeys(op.Lease, func(key string) bool {
				steps += s.searchSteps(key) + changeSteps
				return meter.Pace(1)
			})
		case kv.OpCompact:
			steps += s.history.compactionSteps(op.At)
		case kv.OpRestore:
			steps += int64(len(op.Value) / itemSteps) // The entries are not parsed yet, and may be small.
		case kv.OpRange, kv.OpGrant: // [Map.check] tries the reads, and counts them.
		}
	}
	return steps
}

// compactionSteps returns the cost of dropping the changes before a revision.
func (h *history) compactionSteps(at kv.Revision) (steps int64) {
	h.scanRuns(func(r *Run) bool {
		steps += itemSteps * int64(len(r.changes))
		return r.last() < at
	})
	return steps + itemSteps*int64(len(h.tail))
}

// MeteredReadView is a view as one request reads it. Its methods count their work, and also return the meter's errors.
type MeteredReadView struct {
	*ReadView
	meter *Meter
}

// Metered returns the view for the request that meter belongs to.
func (v *ReadView) Metered(meter *Meter) MeteredReadView { return MeteredReadView{v, meter} }

// Read is [MeteredReadView.Read] without a pacer.
func (v *ReadView) Read(t *kv.Txn) (kv.Outcome, error) { return v.Metered(new(Meter)).Read(t) }

// Range is [MeteredReadView.Range] without a pacer.
func (v *ReadView) Range(r *kv.RangeRequest) (*kv.RangeResult, error) { return v.Metered(nil).Range(r) }

// Watch is [MeteredReadView.Watch] without a pacer.
func (v *ReadView) Watch(w *kv.WatchRequest, limit int, buf *[]*Run) (Events, error) {
	return v.Metered(nil).Watch(w, limit, buf)
}
