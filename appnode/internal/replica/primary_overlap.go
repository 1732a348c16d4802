package replica

import (
	"math"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
)

// This file lets the writer evaluate the next batch during an fsync, so that a busy map's disk does not idle while
// requests are evaluated.
//
// Evaluated requests collect in the open batch until the writer appends it. While the writer is blocked in an fsync, it
// lends its state to a lookahead: a goroutine that adds requests to the open batch as they arrive. After the fsync, the
// writer stops the lookahead, reserves space, adds its housekeeping and any later requests, and appends the batch. The
// requests that arrive during one fsync thus still share the next.
//
// These rules preserve the invariants of primary_write.go:
//   - A lookahead starts only once the previous batch is written and can no longer be rolled back. A full disk therefore
//     discards a single batch, on which nothing has been built.
//   - A lookahead never touches the journal, and has exited before the writer uses its state again. The previous batch
//     commits without waiting for it.
//   - The primary does not quiesce while a batch is open, and a lookahead stops when a switchover is pending.
//   - The requests of the open batch time out like those of a written one, because the batch may still commit.
//   - An expiry record that has waited for a slow fsync is followed by a current one, which corrects the standbys' clocks.
//   - A lookahead runs within the writer's busy period, so the monitors also replace a primary that is stuck in one.
//
// The writer starts a lookahead only if requests arrived during its previous fsync, so a lone client never pays for one.

const (
	// minOverlappedSync is the shortest fsync that is worth starting and stopping a goroutine for.
	minOverlappedSync = 200 * time.Microsecond
	// maxOpenTime limits how long a lookahead or an open batch takes requests. On a stalled disk, later requests stay
	// queued, where each has its own timeout and a definite outcome.
	maxOpenTime = 50 * time.Millisecond
)

// lookahead is a goroutine that acts as the writer for the duration of one fsync.
type lookahead struct {
	stopC chan struct{}
	done  chan bool // capacity 1; receives whether the writer can continue
}

// startLookahead lends the writer's state to a new lookahead. The writer must not use that state until stop returns.
func (e *primaryEpoch) startLookahead() *lookahead {
	l := &lookahead{stopC: make(chan struct{}), done: make(chan bool, 1)}
	go func() { l.done <- e.evaluateAhead(l.stopC) }()
	return l
}

// stop waits for the evaluation in progress, if any, and reports whether the writer can continue.
func (l *lookahead) stop() bool {
	close(l.stopC)
	return <-l.done
}

// evaluateAhead adds arriving requests to the open batch until stopC is closed or the batch may take no more. It reports
// whether the writer can continue. It may consume any wake-up, because the writer looks for work after each batch.
func (e *primaryEpoch) evaluateAhead(stopC <-chan struct{}) bool {
	start := time.Now()
	for time.Since(start) < maxOpenTime && (e.open == nil || e.open.hasRoom()) {
		writes, size, moreQueued := e.dequeueAhead()
		if len(writes) > 0 && !e.extendOpen(writes, size, moreQueued) {
			return false
		}

		select {
		case <-stopC:
			return true
		case <-e.wake:
		}
	}
	return true
}

// dequeueAhead is like dequeue, and also returns the journal size of the writes. It returns nothing in any situation that
// planBatch must handle.
func (e *primaryEpoch) dequeueAhead() (writes []*write, size int, moreQueued bool) {
	core := e.core.lock()
	defer core.unlock()

	if e.hasEnded(core) || e.quiesce != nil || e.hasBackpressure(core) || !e.hasMinReplicas(core) {
		return nil, 0, false
	}

	n, size := e.measureBatch(math.MaxInt)
	writes = e.queue.popFront(n)
	return writes, size, len(e.queue.writes) > 0
}

// addToOpen appends the newly evaluated b to the open batch, or opens it if there is none. If the epoch has ended, it
// fails b's requests and returns false.
func (e *primaryEpoch) addToOpen(b *batch) bool {
	if e.open != nil { // Only the writer uses the buffer, so the copy needs no lock.
		e.open.buf = append(e.open.buf, b.buf[journal.BatchHeaderSize:]...)
	}

	core := e.core.lock()
	defer core.unlock()

	if e.hasEnded(core) {
		b.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the request was applied", e.opts.Name))
		return false
	}

	if e.open == nil {
		b.openedAt = time.Now()
		b.registeredAt = b.openedAt
		e.open = b
		return true
	}

	e.open.chunk.last = b.chunk.last
	e.open.writes = append(e.open.writes, b.writes...)
	e.open.granted = append(e.open.granted, b.granted...)
	e.open.expiryBytes += b.expiryBytes
	e.open.evictionBytes += b.evictionBytes
	e.open.copiedBytes += b.copiedBytes
	e.open.steps += b.steps
	return true
}

// discardOpen rolls back the open batch, if any, and fails its requests with rejection.
func (e *primaryEpoch) discardOpen(rejection error) {
	b := e.open
	if b == nil {
		return
	}

	core := e.core.lock()
	e.open = nil
	b.registeredAt = time.Time{}
	b.abandon(rejection, "the disk rejected the write before it was committed")
	core.unlock()

	e.rollBack()
}

// batchUsage is what an open batch has used of a batch's limits.
type batchUsage struct {
	bytes       int // size of the records
	copiedBytes int
	steps       int64
	pacedBytes  int64
}

// usage returns the usage of an open batch, which is zero if b is nil.
func (b *batch) usage() batchUsage {
	if b == nil {
		return batchUsage{}
	}
	return batchUsage{
		bytes: len(b.buf) - journal.BatchHeaderSize, copiedBytes: b.copiedBytes, steps: b.steps, pacedBytes: b.pacedBytes(),
	}
}

// hasRoom reports whether an open batch may take more writes.
func (b *batch) hasRoom() bool {
	return b.usage().bytes+b.copiedBytes < maxBatchBytes && b.steps < batchSteps && time.Since(b.openedAt) < maxOpenTime
}
