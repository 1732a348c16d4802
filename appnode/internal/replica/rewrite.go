package replica

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

const (
	// maxRewriteRetryDelay is long, because a snapshot that does not fit briefly fills the disk on every attempt.
	maxRewriteRetryDelay = time.Hour
	// rewriteCommitTimeout is short, because the node's other replicas wait for their turn in the meantime.
	rewriteCommitTimeout = 10 * time.Second
)

// rewriter replaces a replica's files within [Options.RewriteInterval] of a change. Otherwise only journal growth would
// replace them, and a quiet map would keep deleted values on disk for months.
//
// It runs two rounds per interval. One round starts a new segment and writes a snapshot, and the next one deletes the
// segments that this snapshot covers. Deleting them immediately would force a standby that is only rebooting to transfer
// the whole map.
type rewriter struct {
	opts      *Options
	snapshots *snapshots

	coveredSeq protocol.Seq // seq of the snapshot after the previous round, or at startup
}

// run performs rounds until ctx is done.
func (r *rewriter) run(ctx context.Context) {
	period := r.opts.RewriteInterval / 2
	if period <= 0 {
		return
	}

	// The age of recovered records is unknown, and a node that restarts often would never reach the end of a period.
	delay := period
	if r.snapshots.published.recoveredSeq > 0 {
		delay = min(period, FirstScrubDelay)
	}

	for wake.Sleep(ctx, delay) == nil {
		next := time.Now().Add(period)
		err := r.round(ctx)
		delay = time.Until(next)

		if err != nil && ctx.Err() == nil {
			r.opts.Log.Warn().Err(err).Msg("failed to rewrite journal")
			r.snapshots.records.checkJournal()
			delay = min(period, maxRewriteRetryDelay)
		}
	}
}

// round deletes the segments that the previous round made obsolete, and makes the current ones obsolete. It writes
// nothing if the map is unchanged. A node's replicas take turns, so that the disk needs space for one new snapshot only.
func (r *rewriter) round(ctx context.Context) error {
	select {
	case r.opts.Shared.rewriteSlot <- struct{}{}:
		defer func() { <-r.opts.Shared.rewriteSlot }()
	case <-ctx.Done():
		return ctx.Err()
	}

	j := r.opts.Journal
	if err := j.CheckPath(); err != nil { // The path may belong to another data directory by now.
		return err
	}

	// Rotate before trimming, because Trim keeps the active segment, and a restart can make a covered one active again.
	// Trim even if that fails, because the disk may be full.
	end := j.Last().Seq
	var rotateErr error
	if j.HasActiveRecords() {
		end, rotateErr = j.Rotate()
	}
	if err := errors.Join(rotateErr, j.Trim(r.snapshots.retainFrom(r.coveredSeq+1))); err != nil {
		return err
	}

	if j.SnapshotSeq() < end {
		if err := r.snapshots.writeUpTo(ctx, end, rewriteCommitTimeout); err != nil {
			return err
		}
	}
	r.coveredSeq = j.SnapshotSeq()
	return nil
}
