package replica

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file implements the applier, the goroutine that replays committed records on a standby without the core lock.
//
// Heartbeats and the stream's reader need that lock. A standby that held it to delete a million keys, whether in one
// record or in a million, would respond to neither its primary nor the monitors, and would be declared dead. Handing
// every record to the applier would be simpler, but would add a goroutine switch to each commit. The goroutine that
// learns of a commit therefore applies a small budget of records itself, and the applier takes the rest. It publishes
// after each batch, and keeps the work until it has caught up.

// applyBudget is the work that may still be done under the core lock. One unit is a small record, a deleted key or
// bytesPerApplyUnit bytes of a record, each of which takes a few microseconds at most. The standby counts for itself,
// because only it knows how many records it has to apply together.
type applyBudget int

// lockedApplyBudget is the budget for one critical section.
const lockedApplyBudget applyBudget = 512

const bytesPerApplyUnit = 128

// errOverBudget indicates that the next record must be applied without the core lock.
var errOverBudget = errors.New("next record exceeds the apply budget")

// chargeRecord charges for a record of size bytes, and reports whether it fits.
func (a *applyBudget) chargeRecord(size int) bool {
	*a -= applyBudget(1 + size/bytesPerApplyUnit)
	return *a >= 0
}

// chargeDeletions charges for the keys that a record has deleted, which its size does not reveal. The overdraft is
// bounded, because the primary flags a record that deletes very many as a large transaction.
func (a *applyBudget) chargeDeletions(keys int) { *a -= applyBudget(max(0, keys)) }

// chargeCopies is like chargeDeletions for the values that a record has copied to patch them or to renew their TTLs.
func (a *applyBudget) chargeCopies(bytes int64) {
	*a -= applyBudget(bytes / copiesPerJournalByte / bytesPerApplyUnit)
}

// applyJob is the committed part of one batch, handed to the applier. Nothing else is applied in the meantime.
type applyJob struct {
	batch  *batch // guarded by the core lock
	chunk  chunk  // the batch's records when the job began
	commit protocol.Seq
	state  *store.Map // state before the records; owned by runApplier until endJob
}

// beginJob hands the records of b up to commit, and the replay map, to runApplier.
func (r *records) beginJob(_ *lockedCore, b *batch, commit protocol.Seq) {
	r.job = &applyJob{batch: b, chunk: b.chunk, commit: commit, state: r.replay}
	r.replay = nil
	r.jobReady.Notify()
}

// runApplier runs jobs until ctx is done.
func (r *records) runApplier(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.jobReady:
		}

		core := r.core.lock()
		job := r.job
		core.unlock()
		if job == nil {
			continue
		}

		rest, err := job.chunk.apply(job.state, job.commit, nil)
		job.state.DefragmentAfterWrites()

		core = r.core.lock()
		r.endJob(core, job, rest, err)
		core.unlock()
	}
}

// endJob publishes the result of a job that left the records in rest, and begins the next job if more records are
// committed. It discards the result if a snapshot was installed or the role changed in the meantime.
func (r *records) endJob(core *lockedCore, job *applyJob, rest chunk, err error) {
	if r.job != job {
		return
	}
	r.job = nil
	if !r.canPublish(core) {
		return // The records are still in the tail and will be reapplied.
	}
	if err != nil {
		r.core.fail(fmt.Errorf("apply committed records: %w", err))
		return
	}

	// The batch cannot be replaced by rest, because its uncommitted records may have been truncated in the meantime.
	c := &job.batch.chunk
	c.data = c.data[len(job.chunk.data)-len(rest.data):]
	c.first = rest.first

	// With a new budget after each job, a standby that is catching up would hold the lock much of the time.
	r.replay = job.state
	r.publishWithin(core, 0)
}

// maxPendingLargeTxns limits the work that may wait for the applier to a second or two, because a failover has to wait for
// it too. The limit in bytes is not enough: 64 MiB of patches can take ten seconds. See [primaryEpoch.isLarge].
const maxPendingLargeTxns = 64

// applierBacklog returns the tail's size in bytes and its number of large transactions while the applier is busy, and
// otherwise zeros.
func (r *records) applierBacklog(_ *lockedCore) (bytes, largeTxns int) {
	if r.job == nil {
		return 0, 0
	}

	for _, b := range r.tail {
		bytes += len(b.chunk.data)
		largeTxns += b.largeTxns
	}
	return bytes, largeTxns
}
