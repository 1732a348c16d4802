package replica

import (
	"fmt"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file has the step of the writer that turns requests into records. See primary_write.go.

// evaluatedWrite is a request and its result, which is withheld until the batch commits.
type evaluatedWrite struct {
	request   *write
	err       error // non-nil if the transaction was rejected
	outcome   kv.Outcome
	revision  kv.Revision
	wrote     bool // this or an earlier attempt modified the map
	duplicate bool // the response came from the deduplication cache
}

// evaluate executes the writes in order against the latest state and returns the resulting batch. Records are appended
// to buf, whose first journal.BatchHeaderSize bytes are reserved for the batch header. Because a record can be much
// larger than its request and a small request can be expensive, evaluate stops once the batch is full or has consumed
// batchSteps, and returns the remaining writes. The open batch counts toward both limits. An error means that the state
// is inconsistent.
func (e *primaryEpoch) evaluate(writes []*write, buf []byte) (b *batch, rest []*write, err error) {
	core := e.core.lock()
	commit := e.records.publishedSeq(core) // Stored in each record, for the standbys and for recovery.
	acceptsOffers := e.offersDeclined(core).Reason == ""
	core.unlock()

	pos := protocol.Position{Epoch: e.epoch, Seq: e.latest.Position().Seq}
	b = &batch{writes: make([]evaluatedWrite, 0, len(writes))}
	b.chunk.first = pos.Seq + 1

	// These limits depend on the node's other maps, so refresh them for each batch.
	e.latest.LimitTombstoneBytes(e.published.memory.deletionsLimit())
	e.latest.LimitBytes(e.published.memory.namedMaxBytes())
	e.latest.SetQuota(e.published.memory.quotas()...)
	e.latest.SetReserve(e.published.memory.reserve())
	e.latest.LimitDedupCache(e.published.memory.dedupBudget())

	// All writes of a batch see the same time.
	var payload []byte
	batchRecord := store.NextRecord{
		Time: e.mapClock.now(), WallClock: e.opts.WallClock(), Clock: e.clock.now(),
	}
	open := e.open.usage()
	lacksMemory := false
	footprint := e.latest.Footprint() // before the first request
	for i := 0; i < len(writes); i++ {
		w := writes[i]
		isFull := open.bytes+open.copiedBytes+len(buf)+b.copiedBytes > journal.BatchHeaderSize+maxBatchBytes ||
			(open.steps+b.steps >= batchSteps && w.ctx != nil)
		if isFull && !w.internal {
			rest = writes[i:]
			break
		}

		// Lease checkpoints and renewals are records of their own, which precede the write's transaction.
		if rec := e.leaseRecord(w); rec.Kind != 0 {
			pos.Seq++
			rec.Map, rec.Epoch, rec.Seq, rec.Commit = e.opts.Map, pos.Epoch, pos.Seq, commit
			if err := applyRecord(e.latest, rec); err != nil {
				return nil, nil, fmt.Errorf("apply lease record: %w", err)
			}
			buf = journal.AppendRecord(buf, &rec)
		}
		if w.txn == nil && !w.isExpiry {
			b.writes = append(b.writes, evaluatedWrite{request: w})
			continue
		}

		next := protocol.Position{Epoch: e.epoch, Seq: pos.Seq + 1}
		isRevocation := w.internal && !w.isExpiry && w.txn.Then[0].Kind == kv.OpRevoke
		if isRevocation && !e.claimExpired(w.txn.Then[0].Lease, next.Seq) {
			continue // The lease was renewed or revoked after housekeeping selected it.
		}

		// Under a backlog, a read may expire only a few keys, so that a mass expiry cannot push the standby out of the
		// in-sync set.
		pacedBytes := open.pacedBytes + b.pacedBytes()
		if w.isExpiry && !w.internal && e.uncommittedExpiryBytes.Load()+pacedBytes >= maxUncommittedExpiryBytes {
			w.dueKeys = w.dueKeys[:min(len(w.dueKeys), maxKeysPerReadUnderBacklog)]
		}

		// Evaluate the write, and charge its work to the batch.
		var eval store.Evaluation
		var err error
		prevSteps := w.steps
		record := batchRecord
		record.Position = next
		record.Sender = w.sender
		record.Call = e.bindOffers(w, acceptsOffers)
		eval, payload, err = e.execute(w, record, payload[:0])
		if err != nil {
			return nil, nil, fmt.Errorf("execute accepted transaction: %w", err)
		}
		if !w.internal { // Otherwise mass lease expiry would starve clients.
			b.steps += w.steps - prevSteps
		} else {
			footprint = e.latest.Footprint()
		}

		if eval.Interrupted { // The response reveals no state, so it need not wait for a commit.
			b.interrupted = append(b.interrupted, evaluatedWrite{request: w, err: eval.Err})
			continue
		}

		// A transaction without an ID produces a record only if it changes the map.
		if eval.Recorded {
			pos = next
			buf = journal.AppendRecord(buf, &journal.Record{
				Map: e.opts.Map, Epoch: pos.Epoch, Seq: pos.Seq, Commit: commit, Kind: e.recordKind(&eval), Payload: payload,
			})
		}
		if eval.IsExpiry {
			e.mustAnnounce.Store(false)
			b.expiryBytes += int64(len(payload))
		} else if w.eviction != nil {
			b.evictionBytes += int64(len(payload))
		}

		// The record only deleted due keys or evicted cache entries, so the write itself has yet to be evaluated.
		if eval.Retry {
			i--
			continue
		}

		// Hold the response in the batch until the state that it reveals is committed.
		e.observeDedupUse(w, eval.Dedup)
		lacksMemory = lacksMemory || isMemoryRejection(w, &eval)
		e.trackLeases(&eval.Applied, next.Seq)
		b.granted = append(b.granted, eval.Granted...)
		b.copiedBytes += eval.CopiedBytes
		if eval.Duplicate {
			e.opts.Metrics.duplicates.Inc()
		} else if !w.internal && eval.Wrote() {
			e.records.clientWrites.Add(1)
		}
		b.writes = append(b.writes, evaluatedWrite{
			request: w, err: eval.Err, outcome: eval.Outcome, revision: eval.Revision, wrote: eval.Wrote(), duplicate: eval.Duplicate,
		})
	}
	e.lastBatchGrowth += max(0, e.latest.Footprint()-footprint)

	b.chunk.last = pos.Seq
	b.buf = buf
	if len(buf) > journal.BatchHeaderSize {
		e.published.memory.setEvaluated(e.latest.Footprint())
	}

	if lacksMemory {
		e.recordMemoryRejection(time.Now())
	}
	return b, rest, nil
}

// recordKind returns the kind of the record that an evaluation produced.
func (e *primaryEpoch) recordKind(eval *store.Evaluation) journal.Kind {
	switch {
	case eval.IsExpiry:
		return journal.Expiry
	case e.isLarge(eval.Steps):
		return journal.LargeTxn
	}
	return journal.Txn
}
