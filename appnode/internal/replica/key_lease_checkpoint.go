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

// This file implements the records that carry a never-renewed lease over to the next epoch: lease checkpoints and
// renewal records. See pkg/store/leaseclock.go for their effect on a map. The writer handles each as a [write] without
// a transaction.
//
// The writer checkpoints the clock before a map's first grant, every five seconds, and before quiescing. A rejected or lost
// checkpoint only delays expiry, so nothing waits for one.
//
// A renewal record must commit before the renewal is acknowledged; otherwise the next primary would measure the TTL
// from the grant while the holder measures it from the renewal. The request restarts the timer and queues the record in
// one critical section, so the epoch that writes the record has the new deadline, and every later epoch restarts the
// lease. The response depends on the published state rather than on a seq, because the seqs of a rejected batch are
// reused.
//
// Neither kind of record is rejected for insufficient replicas, or losing a standby would cause held locks to be lost.
// This is safe because only a replica with all committed records is promoted, except in a forced failover, after which
// all leases restart with their full TTL. See "Deadlines and leases" in pkg/kv/DESIGN.md.

// maxLeaseRecordBytes is an upper bound on the payload size of a lease checkpoint or renewal record.
const maxLeaseRecordBytes = 32

// newLeaseWrite returns a write for a lease's renewal record, or for a lease checkpoint if lease is 0.
func newLeaseWrite(lease kv.LeaseID) *write {
	return &write{renewedLease: lease, size: maxLeaseRecordBytes, queuedAt: time.Now(), done: make(chan writeResult, 1)}
}

// resume initializes a new epoch's clock from the last checkpoint in m. Unrenewed leases that are anchored to a
// checkpoint carry over, and all others restart with their full TTL. Every lease gets the lock margin, because any of
// them may hold a lock.
func (c *leaseClock) resume(m *store.Map, now time.Time) {
	*c = leaseClock{elapsed: m.LeaseClock()}
	c.beginLoad(m, true, now)
}

// checkpoint returns the contents of a lease checkpoint. All grants up to ackedSeq must already have been acknowledged
// to their clients.
func (c *leaseClock) checkpoint(ackedSeq protocol.Seq, now time.Time) store.LeaseCheckpoint {
	return store.LeaseCheckpoint{Elapsed: c.elapsed, Start: c.upperBound(now), AckedSeq: ackedSeq}
}

// remainingInAnyEpoch returns the remaining TTL that is guaranteed even if the epoch ends, given that the clock's upper
// bound is clock. The lease's timer may show more, because a rejected renewal or revocation restarts it without leaving
// a record.
func remainingInAnyEpoch(l store.LeaseTime, clock time.Duration) time.Duration {
	if !l.Started {
		return l.TTL
	}
	return max(0, l.TTL-(clock-l.Start))
}

// needsQuiesceCheckpoint reports whether the clock must be checkpointed before the primary quiesces. It returns true at
// most once per request, so a rejected checkpoint does not delay the quiesce again. Only the writer calls it.
func (e *primaryEpoch) needsQuiesceCheckpoint(core *lockedCore) bool {
	if e.quiesce == nil || e.quiesce.checkpointAttempted || core.Primary().IsQuiesced() {
		return false
	}
	e.quiesce.checkpointAttempted = true
	return e.latest.HasUnrenewedLease() && !e.space.full.Load()
}

// leaseRecord returns the lease record for w, or a record of Kind 0 if none is needed. If w has a transaction, the
// record is the map's first lease checkpoint, which must precede its first grant. Only the writer calls it.
func (e *primaryEpoch) leaseRecord(w *write) journal.Record {
	if w.renewedLease != 0 {
		if !e.latest.LeaseTime(w.renewedLease).Unrenewed {
			return journal.Record{} // The lease has ended, or another request already marked it renewed.
		}
		return journal.Record{Kind: journal.LeaseRenewal, Payload: store.AppendRenewal(nil, w.renewedLease)}
	}
	if w.isExpiry || (w.txn != nil && !e.latest.NeedsFirstCheckpoint(w.txn)) {
		return journal.Record{}
	}
	core := e.core.lock()
	defer core.unlock()
	// A batch is published and completed in one critical section, so all published grants have been acknowledged.
	checkpoint := e.leaseClock.checkpoint(e.records.publishedSeq(core), time.Now())
	return journal.Record{Kind: journal.LeaseClock, Payload: store.AppendLeaseClock(nil, checkpoint)}
}

// awaitRenewalRecord waits until the renewal record is committed or rejected. w may be nil.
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
