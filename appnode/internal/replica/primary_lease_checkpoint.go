package replica

import (
	"context"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file has the records by which a lease that was never renewed goes on in the next epoch. pkg/store/leaseclock.go
// says what they mean to a map. There are clock records and renewal records. The writer handles each as a [write]
// without a transaction.
//
// The writer records the clock before the first grant of a map, once a minute, and before a seal. A clock record that
// is refused or lost only makes leases end later, so nothing waits for one.
//
// A renewal record must be committed before a renewal is answered. Otherwise the next primary would count from the
// grant, while the holder counts from the renewal. The request restarts the timer and queues the record under one
// lock, so the epoch that writes the record has the new time, and every later epoch starts the lease anew. The answer
// depends on the published state, and not on a seq: the seqs of a refused batch are used again.
//
// Neither kind is refused for too few copies, or a held lock would be lost whenever a standby is. That is safe, because
// only a replica with all committed records takes over, except in an override. And after that all leases run their
// full time. See pkg/kv/DESIGN.md, section 4.

// maxLeaseRecord is an upper bound for the payload of a clock record or a renewal record.
const maxLeaseRecord = 32

// newLeaseWrite returns the write of the renewal record for a lease, or of a clock record if renews is 0.
func newLeaseWrite(renews kv.LeaseID) *write {
	return &write{renews: renews, size: maxLeaseRecord, queuedAt: time.Now(), done: make(chan writeResult, 1)}
}

// resume sets the clock of a new epoch to the last record in m. The unrenewed leases that count from a record go on,
// and all others start with their full time. Each gets the margin, because any of them may hold a lock.
func (c *leaseClock) resume(m *store.Map, now time.Time) {
	*c = leaseClock{
		elapsed: m.LeaseClock(), countedUntil: now, lastEndSeq: m.Position().Seq,
		leases: make(map[kv.LeaseID]leaseTimer, m.LeaseCount()),
	}
	m.Leases(func(id kv.LeaseID, l store.LeaseTime) bool {
		t := c.fullTimer(l, m.Position().Seq, now)
		if l.Started {
			t.startedAt = l.Start
		}
		c.leases[id] = t
		return true
	})
}

// reading returns the content of a clock record. All grants up to answered have been answered by now.
func (c *leaseClock) reading(responded protocol.Seq, now time.Time) store.LeaseCheckpoint {
	return store.LeaseCheckpoint{Elapsed: c.elapsed, Start: c.upperBound(now), Responded: responded}
}

// remainingInAnyEpoch returns for how long a lease lasts even if the epoch ends, when the clock's upper bound is at
// clock. Its timer can show more: a refused renewal or a refused end has restarted that, and has left no record.
func remainingInAnyEpoch(l store.LeaseTime, clock time.Duration) time.Duration {
	if !l.Started {
		return l.TTL
	}
	return max(0, l.TTL-(clock-l.Start))
}

// needsQuiesceCheckpoint reports whether the clock must be recorded before the primary seals. It does so once for each
// request, so a record that is refused does not delay the seal again. The writer calls it.
func (e *primaryEpoch) needsQuiesceCheckpoint(core *lockedCore) bool {
	if e.quiesce == nil || e.quiesce.checkpointAttempted || core.Primary().Quiesced() {
		return false
	}
	e.quiesce.checkpointAttempted = true
	return e.latest.HasUnrenewedLease() && !e.space.full.Load()
}

// leaseRecord returns the record about leases for w. If w has a transaction, that is the map's first clock record,
// which must precede its first grant. The Kind is 0 if no record is needed. The writer calls it.
func (e *primaryEpoch) leaseRecord(w *write) journal.Record {
	if w.renews != 0 {
		if !e.latest.LeaseTime(w.renews).Unrenewed {
			return journal.Record{} // The lease has ended, or another request has marked it.
		}
		return journal.Record{Kind: journal.LeaseRenewal, Payload: store.AppendRenewal(nil, w.renews)}
	}
	if w.txn != nil && !e.latest.NeedsFirstCheckpoint(w.txn) {
		return journal.Record{}
	}
	core := e.core.lock()
	defer core.unlock()
	// A batch is published and answered under one lock, so all published grants are answered.
	reading := e.leaseClock.reading(e.records.publishedSeq(core), time.Now())
	return journal.Record{Kind: journal.LeaseClock, Payload: store.AppendLeaseClock(nil, reading)}
}

// awaitRenewalRecord waits until the write of a renewal record is committed or refused. w may be nil.
func awaitRenewalRecord(ctx context.Context, w *write) error {
	if w == nil {
		return nil
	}
	select {
	case res := <-w.done:
		return res.err
	case <-ctx.Done():
		return problem.RetryLater(problem.Overloaded, "request canceled before the renewal was committed")
	}
}
