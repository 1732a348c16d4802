package replica

import (
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// writeQueue has the writes that wait for the writer. The zero value is empty. The core's lock guards it.
//
// Writes wait in the order of their arrival, as long as one batch can take them all. Otherwise, after each batch, the
// caller whose writes took the most work in it goes to the end, with all its writes. So a write waits for a few
// batches, and not for the thousands of writes that another caller has sent before it. The writes of one caller keep
// their order, except for one that has the turn for costly writes: see admission.go.
type writeQueue struct {
	writes   []*write
	total    queueUsage
	byCaller map[quota.Caller]queueUsage // has no entry for a caller without writes
}

// queueUsage is the number and the size of some writes.
type queueUsage struct{ writes, bytes int }

// count adds a write to the loads, or subtracts it if sign is -1.
func (q *writeQueue) count(w *write, sign int) {
	own := q.byCaller[w.caller]
	own = queueUsage{own.writes + sign, own.bytes + sign*w.size}
	q.total = queueUsage{q.total.writes + sign, q.total.bytes + sign*w.size}
	if own.writes == 0 {
		delete(q.byCaller, w.caller)
		return
	}
	if q.byCaller == nil {
		q.byCaller = map[quota.Caller]queueUsage{}
	}
	q.byCaller[w.caller] = own
}

// add queues a write, unless its caller has its share. As in a [quota.Ledger], that is half of what the others leave.
func (q *writeQueue) add(w *write) error {
	own := q.byCaller[w.caller]
	if own.writes+q.total.writes >= 2*maxQueuedWrites || own.bytes+q.total.bytes >= 2*maxQueuedBytes {
		return problem.RetryLater(problem.Overloaded, "write queue is full: %d requests pending", len(q.writes))
	}
	if w.holdsSlot() { // The costly writes of all maps wait until it is evaluated.
		q.pushFront([]*write{w})
		return nil
	}
	q.writes = append(q.writes, w)
	q.count(w, +1)
	return nil
}

// pushFront adds writes at the front.
func (q *writeQueue) pushFront(writes []*write) {
	q.writes = slices.Concat(writes, q.writes)
	for _, w := range writes {
		q.count(w, +1)
	}
}

// popFront removes the first n writes, and returns them.
func (q *writeQueue) popFront(n int) []*write {
	taken := slices.Clone(q.writes[:n])
	clear(q.writes[:n]) // Otherwise the array would keep the requests in memory.
	for _, w := range taken {
		q.count(w, -1)
	}
	q.writes = q.writes[n:]
	if len(q.writes) == 0 {
		q.writes = nil
	}
	return taken
}

// extract removes the writes that match from the list, and returns them. It does not change the loads.
func (q *writeQueue) extract(match func(*write) bool) (found []*write) {
	q.writes = slices.DeleteFunc(q.writes, func(w *write) bool {
		if !match(w) {
			return false
		}
		found = append(found, w)
		return true
	})
	return found
}

// remove removes the writes that match, and returns them.
func (q *writeQueue) remove(match func(*write) bool) []*write {
	removed := q.extract(match)
	for _, w := range removed {
		q.count(w, -1)
	}
	return removed
}

// moveToEnd moves the writes of a caller behind all others.
func (q *writeQueue) moveToEnd(caller quota.Caller) {
	moved := q.extract(func(w *write) bool { return w.caller == caller && !w.holdsSlot() })
	q.writes = append(q.writes, moved...)
}

// costliestCaller returns the caller whose evaluated writes have taken the most steps.
func costliestCaller(writes []*write) (costliest quota.Caller) {
	steps := map[quota.Caller]int64{}
	for _, w := range writes {
		if w.internal {
			continue
		}
		steps[w.caller] += w.steps
		if steps[w.caller] > steps[costliest] {
			costliest = w.caller
		}
	}
	return costliest
}
