package replica

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
)

// This file has the writer: the one goroutine of a primary that turns requests into records.
//
// Callers queue their transactions and wait. The writer does this for each batch of them:
//  1. It reserves space in the journal for the waiting requests, and then takes them from the queue.
//  2. It evaluates the requests on the newest state, which includes uncommitted records. On the committed state, two
//     requests could both pass the same condition.
//  3. It writes the records to the journal's file.
//  4. It hands them to the standbys' streams, and then syncs the file. So all disks sync at the same time.
//
// Then it begins the next batch, without waiting for the standbys. A batch is committed when this disk and all
// standbys in the view have synced it. The view is the in-sync set and the standbys that are being added to it. The
// goroutine that brings the last of these events publishes the state and answers (primary.completeBatch). Until then, no
// reader sees the batch.
//
// Why may a batch be sent before this disk has it? Syncing first is the obvious way, but each write would wait for
// two syncs in a row. Sending early is safe because the commit still waits for the local sync, and because of this
// invariant: once a record has been sent, its position (epoch and seq) never names another record. If the primary
// crashes before its sync, a standby may have records that the primary has lost. But an epoch belongs to one boot, so
// the restarted node cannot write in that epoch again. The next primary either has these records and commits them, or
// the standbys cut them off. Both are correct, since no client was given a result. A failed sync is handled like a
// crash: it ends the replica.
//
// What if the disk is full? That must not end the epoch, because reads are to go on. So the seqs of a refused batch
// are used again, and no standby may have seen them. This is why the batch is sent only after step 3, when the disk
// can no longer refuse it. Usually step 1 fails, before anything is evaluated. On a copy-on-write file system step 3
// can fail as well. Then the writer drops the batch, and resets the newest state and the lease clock to the batch
// before. In both cases the requests have no effect, and are refused with disk_full. Only a repeat of an earlier
// write may get outcome_unknown instead. The writer tries again with the next request, and the monitor may promote a
// standby that has space.
//
// The writer alone uses the newest state, without a lock. It takes the core's lock briefly for the queue, the tail,
// the lease clock and the state machine, never while it executes a transaction or waits for the disk. So the control
// loop can end the epoch between any two steps, and the writer checks hasEnded before it goes on. See
// pkg/protocol/DESIGN.md, sections 4 and 10.

// idOverhead is an upper bound for the bytes that the id of a transaction adds to its record.
const idOverhead = 128

// maxSlackBytes bounds the unused part of a batch's buffer, unless the records are larger. A large request that is
// refused leaves a small record. The streams count only that, but would keep the whole buffer alive.
const maxSlackBytes = 512

// errDeposed means that the writer's epoch has ended.
var errDeposed = errors.New("the primary was deposed")

// write is a transaction or a record about leases, whose caller waits for the result. It is answered at most once, by
// the goroutine that removes it from the queue or from its batch.
type write struct {
	txn      *kv.Txn    // nil for a record about leases
	renews   kv.LeaseID // the lease that such a record marks as renewed; 0 for a clock record
	size     int        // the expected size of its record, without the header
	queuedAt time.Time
	done     chan writeResult // has capacity 1, so that the answer never blocks
	internal bool             // it comes from housekeeping, and has no caller

	ctx    context.Context // of the caller; nil for a write that must not be dropped
	caller quota.Caller
	sender uint32 // see [store.NextRecord]
	steps  int64  // the work of its evaluation
	// evaluated receives how long the evaluation took. It has capacity 1, and is nil unless the write has the turn.
	evaluated chan time.Duration
}

func newWrite(t *kv.Txn) *write {
	return &write{txn: t, size: t.Size() + idOverhead, queuedAt: time.Now(), done: make(chan writeResult, 1)}
}

type writeResult struct {
	txn *kv.TxnResult
	err error
}

// outcomeUnknown returns the error for a write that may or may not be applied. Its text says how the client can find
// out.
func (w *write) outcomeUnknown(why string) error {
	key := w.txn.ID.AsKey()
	if key == "" {
		return problem.Errorf(problem.OutcomeUnknown,
			"%s: it may or may not have been applied; check with a read before retrying", why)
	}
	err := problem.Errorf(problem.OutcomeUnknown,
		"%s: it may or may not have been applied; to find out, retry the same request with the idempotency key %s",
		why, key)
	err.Key = key
	return err
}

// rejectAll answers requests that are in no batch with err.
func rejectAll(writes []*write, err error) {
	for _, w := range writes {
		w.done <- writeResult{err: err}
	}
}

// journalSize returns how many bytes to reserve in the journal for the records of writes.
func journalSize(writes []*write) (n int) {
	for _, w := range writes {
		n += w.size + journal.RecordHeader
	}
	return n
}

// write queues a transaction and waits for its result. The wait does not end with ctx: the hold timeout bounds the waits
// in the queue and for the commit, and to watch a context as well would cost more than the wait. But the writer drops
// a write whose context has ended.
func (p *primary) write(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	w := newWrite(t)
	w.ctx, w.caller = ctx, access.CallerOf(ctx)
	w.sender = senderOf(ctx, w)
	if err := p.enqueue(w); err != nil {
		return nil, err
	}
	res := <-w.done
	if errors.Is(res.err, errNeedsSlot) {
		again := *w // The writer may still read w.
		return p.writeWithSlot(ctx, &again)
	}
	return res.txn, res.err
}

// senderOf returns the client whose share the stored answer of a write counts towards, if its id is of a session.
//
// The clients of root behind one process cannot be told apart here. If one of them could fill their share with
// idempotency keys, all their writes would be refused. So the ids that processes make, which confirm earlier answers,
// have a share of their own.
func senderOf(ctx context.Context, w *write) uint32 {
	if !w.txn.ID.OfSession() {
		return 0
	}
	client := access.ClientOf(ctx)
	if w.caller.Kind != quota.User && w.txn.ID.Lowest > 0 {
		client = "the processes of root"
	}
	return kv.ID{Key: "any"}.ChosenBy(client).Client // ChosenBy hashes the name only for an id that has a key.
}

// enqueue adds a write to the queue and wakes the writer, or returns why the write is refused.
func (p *primary) enqueue(w *write) error {
	core := p.core.lock()
	defer core.unlock()
	e := p.current
	switch {
	case e == nil || !core.Serving():
		return core.notServingError()
	case !p.hasMinReplicas(core):
		return p.tooFewReplicasError(core)
	}
	return e.addToQueue(core, w)
}

// addToQueue adds a write to the queue and wakes the writer, unless the queue is full.
func (e *primaryEpoch) addToQueue(_ *lockedCore, w *write) error {
	if err := e.queue.add(w); err != nil {
		return err
	}
	e.wake.Notify()
	return nil
}

// hasMinReplicas reports whether as many replicas are in sync as a write needs.
func (p *primary) hasMinReplicas(core *lockedCore) bool {
	return len(core.MapConfig().InSync) >= p.settings.minReplicas()
}

func (p *primary) tooFewReplicasError(core *lockedCore) error {
	return problem.RetryLater(problem.TooFewReplicas,
		"not enough in-sync replicas to accept writes: have %d, need %d",
		len(core.MapConfig().InSync), p.settings.minReplicas())
}

// runWriter is the writer. It runs until the epoch ends or the journal fails.
func (e *primaryEpoch) runWriter(ctx context.Context) {
	e.opts.Log.Info().Uint64("epoch", uint64(e.epoch)).Stringer("position", e.opts.Journal.Last()).
		Msg("taking over as primary")
	defer e.published.memory.setEvaluated(0)
	defer e.published.memory.setEvaluatedView(nil)
	if !e.writeEpochStart(ctx) {
		return
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-e.wake:
		case <-e.housekeepingTimer():
		}
		for {
			internal := e.housekeeping()
			if e.lastBatchShared {
				// Under load, let callers that are about to queue a request run first. They share this batch.
				runtime.Gosched()
			}
			internal, size := e.planBatch(internal)
			if size == 0 {
				break
			}
			e.busySince.setNow()
			ok := e.writeBatch(size, internal)
			e.busySince.clear()
			if !ok {
				return
			}
		}
	}
}

// planBatch returns the internal writes of the next batch, and how many bytes to reserve for the whole batch. The size
// is 0 if the writer has nothing to do, or must pause. It also seals the primary if a switchover waits for that, and
// refuses all transactions while there are too few copies.
//
// The requests stay in the queue until the space is reserved. The disk may take long for that, and only requests in
// the queue can time out meanwhile.
func (e *primaryEpoch) planBatch(internal []*write) (_ []*write, size int) {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		return nil, 0 // primary.end has answered the queue.
	}
	behind := len(e.records.tail) >= maxUncommittedBatches ||
		(e.uncommittedBytes >= minBufferBytes && e.uncommittedBytes >= e.published.memory.uncommittedLimit())
	quiesceFollows := !behind && e.needsQuiesceCheckpoint(core)
	switch {
	case !quiesceFollows && e.tryQuiesce(core):
		return nil, 0 // The primary is sealed. If no standby takes over, primary.reopen wakes the writer.
	case behind:
		return nil, 0 // The standbys are too far behind. At the next commit, primary.completeBatch wakes the writer.
	case !e.hasMinReplicas(core):
		e.rejectTxns(core, e.tooFewReplicasError(core))
		internal = nil
	}
	if quiesceFollows || (e.latest.IsCheckpointDue(e.leaseClock.elapsed) && !e.space.full.Load()) {
		internal = append(internal, newLeaseWrite(0))
	}
	_, size = e.measureBatch(math.MaxInt)
	if len(internal) > 0 {
		size = max(size, journal.BatchHeaderSize) + journalSize(internal)
	}
	return internal, size
}

// rejectTxns answers the transactions in the queue with err. Renewal records stay in it.
func (e *primaryEpoch) rejectTxns(_ *lockedCore, err error) {
	rejectAll(e.queue.remove(func(w *write) bool { return w.txn != nil }), err)
}

// measureBatch returns how many requests from the front of the queue make the next batch, and its size in the
// journal. That size is at most limit. The first request may exceed maxBatchBytes. The caller holds the core's lock.
func (e *primaryEpoch) measureBatch(limit int) (n, size int) {
	requestBytes := 0
	for _, w := range e.queue.writes {
		grown := max(size, journal.BatchHeaderSize) + w.size + journal.RecordHeader
		requestBytes += w.size
		if (n > 0 && requestBytes > maxBatchBytes) || grown > limit {
			break
		}
		n, size = n+1, grown
	}
	return n, size
}

// writeBatch reserves size bytes, evaluates the next requests, and appends their records. It reports whether the
// writer can go on, which it can on a full disk.
func (e *primaryEpoch) writeBatch(size int, internal []*write) bool {
	err := e.space.reserve(size)
	// Internal writes come first, or clients that fill every batch would starve them. Their records are small, so
	// they are never requeued.
	taken, moreQueued := e.dequeue(size - journalSize(internal))
	writes := append(internal, taken...)
	if err != nil {
		rejection := e.space.writeError()
		if !disk.IsFull(err) {
			rejection = problem.RetryLater(problem.NotPrimary, "%s is stepping down after a disk write failure", e.opts.Name)
		}
		rejectAll(writes, rejection)
		return disk.IsFull(err)
	}
	e.lastBatchShared = len(writes) > 1
	if len(writes) == 0 {
		return true // The requests have timed out meanwhile, or the epoch has ended.
	}
	b, rest, err := e.evaluate(writes, make([]byte, journal.BatchHeaderSize, size))
	if err != nil {
		e.core.fail(err)
		rejectAll(writes, problem.RetryLater(problem.NotPrimary, "%s is stepping down after an internal error", e.opts.Name))
		return false
	}
	if moreQueued || len(rest) > 0 {
		e.requeue(rest, costliestCaller(writes))
	}
	for _, stopped := range b.interrupted {
		stopped.request.done <- writeResult{err: stopped.err}
	}
	b.interrupted = nil
	state := b.state // From append on, other goroutines may change the batch.
	err = e.append(b)
	if e.space.markIfFull(err) {
		// The batch was evaluated, but neither stored nor sent. Undo its effects.
		e.latest = e.lastAppended.Map(e.opts.MaxBytes)
		core := e.core.lock()
		e.leaseClock.reconcile(e.latest, time.Now())
		core.unlock()
		return true
	}
	if state != nil {
		e.lastAppended = state
	}
	return err == nil
}

// dequeue removes the requests of the next batch from the queue, as many as fit into limit bytes of the journal. It
// reports whether it has left any.
func (e *primaryEpoch) dequeue(limit int) (taken []*write, moreQueued bool) {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		return nil, false
	}
	n, _ := e.measureBatch(limit)
	taken = e.queue.popFront(n)
	return taken, len(e.queue.writes) > 0
}

// requeue prepares the queue after a batch that could not take all writes. It returns rest to the front, and moves the
// caller that has cost most to the end.
func (e *primaryEpoch) requeue(rest []*write, costliest quota.Caller) {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		rejectAll(rest, problem.RetryLater(problem.NotPrimary, "the primary was deposed before the request was applied"))
		return
	}
	if len(rest) > 0 {
		e.queue.pushFront(rest)
	}
	e.queue.moveToEnd(costliest)
	e.wake.Notify()
}

// evaluatedWrite is a request with its result, which is held back until its batch is committed.
type evaluatedWrite struct {
	request  *write
	err      error // why the transaction is refused, or nil
	outcome  kv.Outcome
	revision kv.Revision
	wrote    bool // it has changed the map, in this attempt or an earlier one
	repeated bool // its id was known, and this is the stored answer
}

// evaluate executes transactions in order on the newest state, and returns their batch. It appends the records to
// buf, whose first journal.BatchHeaderSize bytes are left for the batch's header. A record can be much larger than its
// request, and a small request can be costly. So evaluate stops when the batch is full or has taken batchSteps, and
// returns the remaining writes. An error means that the state is broken.
func (e *primaryEpoch) evaluate(writes []*write, buf []byte) (b *batch, rest []*write, err error) {
	core := e.core.lock()
	commit := e.records.publishedSeq(core) // These records carry it, for the standbys and for the next start.
	core.unlock()
	pos := protocol.Position{Epoch: e.epoch, Seq: e.latest.Position().Seq}
	b = &batch{writes: make([]evaluatedWrite, 0, len(writes))}
	b.chunk.first = pos.Seq + 1
	e.latest.LimitTombstoneBytes(e.published.memory.deletionsLimit())
	e.latest.SetQuota(e.published.memory.capacity())
	e.latest.LimitDedupCache(e.published.memory.dedupBudget())
	var payload []byte
	now, steps := e.mapClock.now(), int64(0)
	for i := 0; i < len(writes); i++ {
		w := writes[i]
		if len(buf) > journal.BatchHeaderSize+maxBatchBytes || (steps >= batchSteps && w.ctx != nil) {
			rest = writes[i:]
			break
		}
		if rec := e.leaseRecord(w); rec.Kind != 0 {
			pos.Seq++
			rec.Map, rec.Epoch, rec.Seq, rec.Commit = e.opts.Map, pos.Epoch, pos.Seq, commit
			if err := applyRecord(e.latest, rec); err != nil {
				return nil, nil, fmt.Errorf("apply lease record: %w", err)
			}
			buf = journal.AppendRecord(buf, &rec)
		}
		if w.txn == nil {
			b.writes = append(b.writes, evaluatedWrite{request: w})
			continue
		}
		next := protocol.Position{Epoch: e.epoch, Seq: pos.Seq + 1}
		if w.internal && w.txn.Then[0].Kind == kv.OpRevoke && !e.claimExpired(w.txn.Then[0].Lease, next.Seq) {
			continue // The lease was renewed or has ended since housekeeping chose it.
		}
		var v store.Evaluation
		var err error
		before := w.steps
		v, payload, err = e.execute(w, store.NextRecord{Position: next, Time: now, Sender: w.sender}, payload[:0])
		if err != nil {
			return nil, nil, fmt.Errorf("execute accepted transaction: %w", err)
		}
		if !w.internal { // Otherwise the end of many leases would leave no batch to the clients.
			steps += w.steps - before
		}
		if v.Interrupted { // Its answer shows nothing of the state, so it need not wait for a commit.
			b.interrupted = append(b.interrupted, evaluatedWrite{request: w, err: v.Err})
			continue
		}
		if v.Recorded {
			pos = next
			kind := journal.Txn
			if e.isLarge(v.Steps) {
				kind = journal.LargeTxn
			}
			buf = journal.AppendRecord(buf, &journal.Record{
				Map: e.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: kind, Payload: payload,
			})
		}
		if v.Retry { // The record has only dropped expired answers, so the same write is evaluated again.
			i--
			continue
		}
		e.trackLeases(&v.Applied, next.Seq)
		b.granted = append(b.granted, v.Granted...)
		if v.Duplicate {
			e.opts.Metrics.repeats.Inc()
		}
		b.writes = append(b.writes, evaluatedWrite{
			request: w, err: v.Err, outcome: v.Outcome, revision: v.Revision, wrote: v.Wrote(), repeated: v.Duplicate,
		})
	}
	b.chunk.last = pos.Seq
	if len(buf) > journal.BatchHeaderSize {
		e.published.memory.setEvaluated(e.latest.Footprint())
		if cap(buf)-len(buf) > max(len(buf), maxSlackBytes) {
			buf = slices.Clone(buf)
		}
		b.state, b.buf, b.chunk.data = e.latest.ReadView(), buf, buf[journal.BatchHeaderSize:]
		e.published.memory.setEvaluatedView(b.state)
	}
	return b, rest, nil
}

// append writes a batch to the journal, has it sent to the standbys, and syncs it.
//
// If the error is that of a full disk, the batch was not sent and is no part of the epoch, and its requests are
// answered. After any other error the writer must stop.
func (e *primaryEpoch) append(b *batch) error {
	empty := len(b.chunk.data) == 0
	if err := e.registerBatch(b); err != nil || empty {
		return err
	}
	// The journal calls release and then push between its write and its sync.
	release := func(core *lockedCore) error { return e.releaseToStandbys(core, b) }
	err := e.records.append(b, release, e.streams.push)
	core := e.core.lock()
	defer core.unlock()
	switch {
	case errors.Is(err, errJournalFailed):
		e.core.fail(err)
		return err
	case err != nil:
		// The disk is full, or the epoch has ended. In the second case, primary.end has answered the requests.
		e.inFlight, b.registeredAt = nil, time.Time{}
		b.abandon(e.space.writeError(), "the disk filled up before the write was committed")
		return err
	}
	before := core.Commit()
	core.Synced(b.chunk.last, time.Now())
	e.afterProgress(core, before)
	if e.hasEnded(core) {
		return errDeposed
	}
	return nil
}

// registerBatch registers a batch as uncommitted, unless the epoch has ended. From then on a timeout or the end of the
// epoch can answer its requests, even while the writer waits for the disk. A batch without records goes directly to
// the tail, where it waits for the commit of the batches before it.
func (e *primaryEpoch) registerBatch(b *batch) error {
	core := e.core.lock()
	defer core.unlock()
	if e.hasEnded(core) {
		b.fail(problem.RetryLater(problem.NotPrimary, "%s was deposed before the request was applied", e.opts.Name))
		return errDeposed
	}
	b.registeredAt = time.Now()
	if len(b.chunk.data) > 0 {
		e.inFlight = b
		return nil
	}
	e.records.tail = append(e.records.tail, b)
	e.records.publish(core)
	return nil
}

// releaseToStandbys makes a written batch part of the epoch, unless that has ended. It reports the records to the
// state machine, and gives them to the streams. They cannot be taken back afterwards.
func (e *primaryEpoch) releaseToStandbys(core *lockedCore, b *batch) error {
	if e.hasEnded(core) {
		return errDeposed
	}
	e.inFlight = nil // records.append adds it to the tail under this lock.
	e.uncommittedBytes += len(b.chunk.data)
	now := time.Now()
	if core.Primary().MarkActive(now) {
		e.core.wake.Notify()
	}
	e.opts.Siblings.changes.Add(1)
	core.AppendedTo(protocol.Position{Epoch: e.epoch, Seq: b.chunk.last}, now)
	e.streams.add(core, b.chunk)
	return nil
}

// writeEpochStart appends the epoch-start, followed by the profile if the map is new. On a full disk it tries until
// there is space. It reports whether the writer can go on.
func (e *primaryEpoch) writeEpochStart(ctx context.Context) bool {
	pos := protocol.Position{Epoch: e.epoch, Seq: e.latest.Position().Seq + 1}
	commit, fork := e.forkPayload()
	start := &journal.Record{
		Map: e.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: journal.EpochStart, Payload: fork,
	}
	first, buf := pos.Seq, journal.AppendRecord(make([]byte, journal.BatchHeaderSize, 256), start)
	err := e.latest.ApplyEpochStart(pos, start.Payload)
	if len(fork) > 0 {
		core := e.core.lock()
		// The override has made all leases final. Each runs once more, so that its holder notices in time.
		e.leaseClock.restartAll(e.latest, time.Now())
		core.unlock()
	}
	// The map also counts as new if an earlier primary has written nothing but its epoch-start.
	if isNew := e.latest.MapTime() == 0 && e.latest.Profile() == nil; err == nil && isNew && e.opts.Profile != nil {
		pos.Seq++
		buf = journal.AppendRecord(buf, &journal.Record{
			Map: e.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Kind: journal.Profile, Payload: e.opts.Profile,
		})
		err = e.latest.ApplyProfile(pos, e.opts.Profile)
	}
	if err != nil {
		e.core.fail(fmt.Errorf("begin epoch %d: %w", e.epoch, err))
		return false
	}
	for ctx.Err() == nil {
		e.lastAppended = e.latest.ReadView()
		err := e.append(&batch{state: e.lastAppended, buf: buf, chunk: chunk{first, pos.Seq, buf[journal.BatchHeaderSize:]}})
		if !e.space.markIfFull(err) {
			return err == nil
		}
		_ = wake.Sleep(ctx, 100*time.Millisecond)
	}
	return false
}

// forkPayload returns the published seq, and the payload of the epoch-start. The payload is empty except in the first
// epoch-start after an override, which may have lost acknowledged writes. Then it names the last revision that is
// certainly unchanged (see store.AppendFork).
func (e *primaryEpoch) forkPayload() (commit protocol.Seq, payload []byte) {
	core := e.core.lock()
	defer core.unlock()
	commit = e.records.publishedSeq(core)
	if e.latest.Position().Epoch < core.MapConfig().ForcedEpoch {
		payload = store.AppendFork(nil, e.records.applied.Revision())
	}
	return commit, payload
}
