package store

import (
	"cmp"
	"errors"
	"iter"
	"time"

	"understudy.example/pkg/kv"
)

// This file evaluates calls: requests that the primary turns into writes by running code on its latest state. The record has
// only the verdicts and the writes, so other replicas run nothing, and a retry gets the same verdicts from the deduplication
// cache. See pkg/redis/DESIGN.md.

// maxCallWriteSteps limits the work of applying a call's writes, such as deleting the pages of a huge collection. A call
// does not hold the slot for expensive writes.
const maxCallWriteSteps = 128_000

// Call runs the [kv.OpCall] operations of one request.
type Call interface {
	// Run evaluates them. It may be called repeatedly, and must have no lasting effect.
	Run(r *Reader) CallResult
	// Reject replaces the result of the latest Run, which the map does not accept, with short verdicts and no writes.
	Reject() CallResult
	// OnRecord reports that the latest result has a record.
	OnRecord()
}

// CallResult is what a [Call] has made of its request.
type CallResult struct {
	Verdicts []string // one for each operation; together far below 1 MiB
	Writes   []kv.Op  // puts, deletes and nested transactions
	// NeedsRecord is set if the verdicts depend on more than the map, so that a repetition could get different ones.
	NeedsRecord bool
	Steps       int64 // the work besides the reads
}

var errExpensiveWrites = errors.New("the call's writes take too much work")

// interrupter is a [Pacer] that ends the work.
type interrupter struct{}

func (interrupter) Pace() error { return errExpensiveWrites }

// executeCall continues [Map.ExecuteMetered] for calls whose ID is new.
func (m *Map) executeCall(meter *Meter, t *kv.Txn, record *txnRecord, next NextRecord, use DedupUse, buf []byte) (
	Evaluation, []byte, error,
) {
	if meter.interrupted {
		return Evaluation{Err: meter.err, Interrupted: true}, buf, nil
	}

	// Each run has its own bounds, so the work is only counted.
	meter.commit()
	result := CallResult{Verdicts: make([]string, len(t.Then))}
	reader := &Reader{state: &m.state, next: &next, meter: meter}
	if next.Call != nil {
		result = next.Call.Run(reader)
		meter.Pace(result.Steps)
	}

	if len(reader.due) > 0 || m.mustAnnounceClock(&kv.Txn{Then: result.Writes}, next.Clock) {
		return m.expireFirst(reader.due, next, meter, buf)
	}

	// Workers poll empty queues all day. Such a request is a read, unless another copy of it could still write.
	eval := Evaluation{Dedup: use, Revision: m.revision}
	isRead := func() bool { return t.IsFirstAttempt && len(result.Writes) == 0 && !result.NeedsRecord }
	if !isRead() && next.Call != nil && m.planCall(record, result, &next, &eval.Dedup, meter) != nil {
		result = next.Call.Reject()
	}

	ops := make([]kv.Op, len(result.Verdicts), len(result.Verdicts)+1)
	for i, verdict := range result.Verdicts {
		ops[i] = kv.Op{Kind: kv.OpCall, Value: verdict}
	}
	if len(result.Writes) > 0 {
		ops = append(ops, kv.Op{Kind: kv.OpTxn, Txn: record.txn})
	}
	record.txn = &kv.Txn{Then: ops}

	if isRead() {
		eval.Outcome = (&executor{state: &m.state}).txn(record.txn)
		return eval, buf, nil
	}

	eval.Recorded = true
	buf, err := m.record(&eval, record, next.Position, meter, buf)
	eval.unrevised = true
	if err == nil && next.Call != nil {
		next.Call.OnRecord()
	}
	return eval, buf, err
}

// planCall is [Map.plan] for a call's writes, which must pass every check of an ordinary transaction. Its verdicts count as
// returned entries.
func (m *Map) planCall(record *txnRecord, result CallResult, next *NextRecord, use *DedupUse, meter *Meter) error {
	writes := &kv.Txn{Then: result.Writes}
	if err := writes.Check(); err != nil {
		return err
	}

	limited := NewMeter(maxCallWriteSteps, interrupter{})
	err := m.plan(record, writes, next, &limited)
	meter.Pace(limited.steps)
	if err := cmp.Or(err, limited.err); err != nil {
		return err
	}

	for _, verdict := range result.Verdicts {
		meter.returnedBytes += len(verdict)
	}
	return m.admitResponse(record, use, meter)
}

// onlyVerdicts removes the result of a call's writes, which its sender does not need, from the outcome of t.
func onlyVerdicts(t *kv.Txn, out kv.Outcome) kv.Outcome {
	if last := len(t.Then) - 1; t.Then[last].Kind == kv.OpTxn {
		out.Ops[last] = kv.OpResult{}
		out.Ops = out.Ops[:last]
	}
	return out
}

// Reader shows a [Call] the latest state. It is valid only during [Call.Run].
//
// A key that is due reads as missing. The map then discards the call's result, deletes all such keys in one record, and runs
// the call again.
type Reader struct {
	state *state
	next  *NextRecord
	meter *Meter
	due   []string
}

// Revision returns the map's revision.
func (r *Reader) Revision() kv.Revision { return r.state.revision }

// WallClock returns the time to which TTLs refer.
func (r *Reader) WallClock() time.Time { return r.next.WallClock }

// Get returns a key's entry and expiry, and reports whether it exists.
func (r *Reader) Get(key string) (_ kv.Entry, _ kv.Expiry, exists bool) {
	r.meter.Pace(r.state.searchSteps(key))
	p, exists := r.state.get(key)
	if !exists || r.noteIfDue(p) {
		return kv.Entry{}, kv.Expiry{}, false
	}
	return p.unpack(), kv.Expiry{Deadline: p.deadline(), Now: r.next.Clock}, true
}

// Range iterates over the entries from key to end. It ends early once it has met [MaxExpiredKeys] due keys, because the
// result is then discarded anyway.
func (r *Reader) Range(key, end string) iter.Seq[kv.Entry] {
	return func(yield func(kv.Entry) bool) {
		r.meter.Pace(r.state.searchSteps(key))
		r.state.ascend(key, end, func(p *packed) bool {
			if r.noteIfDue(p) {
				return len(r.due) < MaxExpiredKeys
			}
			return yield(p.unpack())
		})
	}
}

// Count returns the number of keys from key to end, including any that are due.
func (r *Reader) Count(key, end string) int {
	r.meter.Pace(r.state.countSteps(key, end))
	return count(r.state.tree, key, end)
}

// Holds reports whether all the conditions hold, which must be valid and concern keys that have been read. The caller
// must count the steps.
func (r *Reader) Holds(conditions []kv.Cond) (_ bool, steps int64) {
	limited := NewMeter(maxCallWriteSteps, interrupter{})
	resolved, err := r.state.resolve(&kv.Txn{If: conditions}, &limited)

	_, holds := takenBranch(resolved)
	return holds && err == nil, limited.steps
}

func (r *Reader) noteIfDue(p *packed) bool {
	isDue := p.isDue(r.next.Clock)
	if isDue && len(r.due) < MaxExpiredKeys {
		r.due = append(r.due, p.key())
	}
	return isDue
}
