package replica

import (
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
)

// writeQueue holds the writes waiting for the writer. The zero value is an empty queue. It is guarded by the core lock.
//
// Writes are served in FIFO order as long as they all fit in one batch. Otherwise, after each batch, all writes of that
// batch's most expensive caller move to the back. A write therefore waits for a few batches rather than for the
// thousands of writes that another caller queued ahead of it. Each caller's writes stay in order, except for one that
// holds the CPU slot for expensive writes (see admission.go).
type writeQueue struct {
	writes   []*write
	total    queueUsage
	byCaller map[quota.Caller]queueUsage // contains only callers with queued writes
}

// queueUsage is the count and total size of a set of writes.
type queueUsage struct{ writes, bytes int }

// updateUsage adds w to the usage totals, or subtracts it if sign is -1.
func (q *writeQueue) updateUsage(w *write, sign int) {
	used := q.byCaller[w.caller]
	used = queueUsage{used.writes + sign, used.bytes + sign*w.size}
	q.total = queueUsage{q.total.writes + sign, q.total.bytes + sign*w.size}
	if used.writes == 0 {
		delete(q.byCaller, w.caller)
		return
	}
	if q.byCaller == nil {
		q.byCaller = map[quota.Caller]queueUsage{}
	}
	q.byCaller[w.caller] = used
}

// add queues w unless its caller has exhausted its quota. As in a [quota.Ledger], the quota is half of what other
// callers leave free.
func (q *writeQueue) add(w *write) error {
	used := q.byCaller[w.caller]
	if used.writes+q.total.writes >= 2*maxQueuedWrites || used.bytes+q.total.bytes >= 2*maxQueuedBytes {
		return problem.RetryLater(problem.Overloaded, "write queue is full: %d requests pending", len(q.writes))
	}
	if w.holdsSlot() { // Expensive writes of all maps are blocked until this one is evaluated.
		q.pushFront([]*write{w})
		return nil
	}
	q.writes = slices.Insert(q.writes, q.placeFor(w), w)
	q.updateUsage(w, +1)
	return nil
}

// placeFor returns the index for a new write. That is the end, unless it has offers whose successors have just overtaken it,
// which the scheduler often lets them do. They would have to be sent again.
func (q *writeQueue) placeFor(w *write) int {
	const maxOvertaken = 8

	first := max(0, len(q.writes)-maxOvertaken)
	if i := slices.IndexFunc(q.writes[first:], func(queued *write) bool { return w.offers.Precedes(queued.offers) }); i >= 0 {
		return first + i
	}
	return len(q.writes)
}

// pushFront inserts writes at the front of the queue.
func (q *writeQueue) pushFront(writes []*write) {
	q.writes = slices.Concat(writes, q.writes)
	for _, w := range writes {
		q.updateUsage(w, +1)
	}
}

// popFront removes and returns the first n writes.
func (q *writeQueue) popFront(n int) []*write {
	dequeued := slices.Clone(q.writes[:n])
	clear(q.writes[:n]) // Don't let the backing array pin the requests.
	for _, w := range dequeued {
		q.updateUsage(w, -1)
	}
	q.writes = q.writes[n:]
	if len(q.writes) == 0 {
		q.writes = nil
	}
	return dequeued
}

// extract removes and returns the matching writes without updating the usage totals.
func (q *writeQueue) extract(match func(*write) bool) (matched []*write) {
	q.writes = slices.DeleteFunc(q.writes, func(w *write) bool {
		if !match(w) {
			return false
		}
		matched = append(matched, w)
		return true
	})
	return matched
}

// remove removes and returns the matching writes.
func (q *writeQueue) remove(match func(*write) bool) []*write {
	removed := q.extract(match)
	for _, w := range removed {
		q.updateUsage(w, -1)
	}
	return removed
}

// moveToEnd moves the writes of caller to the back of the queue.
func (q *writeQueue) moveToEnd(caller quota.Caller) {
	moved := q.extract(func(w *write) bool { return w.caller == caller && !w.holdsSlot() })
	q.writes = append(q.writes, moved...)
}

// costliestCaller returns the caller whose evaluated writes consumed the most steps.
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
