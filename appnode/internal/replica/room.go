package replica

import (
	"fmt"
	"sync/atomic"
	"syscall"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/disk"
)

// room is whether the disk has room. Any goroutine may ask.
type room struct {
	opts *Options
	core *core
	// full: the disk had no room for the last batch.
	full atomic.Bool
	// stuck: it has none for a small file that must be written first, whatever else there
	// is room for. That is an accepted epoch, or records that are to be set aside.
	stuck atomic.Bool
	// gone: the files have lost their names. That is a full disk for good: reads go on, and what
	// this replica holds in memory may be all that is left.
	gone atomic.Bool
}

// errGone is a full disk for all that writes.
var errGone = fmt.Errorf("the journal was deleted, renamed or replaced: %w", syscall.ENOSPC)

// reserve makes sure of room in the journal, and notes whether there is. Any error but a
// full disk ends the replica.
func (r *room) reserve(n int) error {
	if r.gone.Load() {
		return errGone
	}
	err := r.opts.Journal.Reserve(n)
	switch {
	case err == nil:
		if !r.stuck.Load() && r.full.Swap(false) {
			r.opts.Log.Info().Msg("the disk has room again")
		}
	case disk.IsFull(err):
		r.fillUp(err)
	default:
		r.core.die(fmt.Errorf("reserve room in the journal: %w", err))
	}
	return err
}

// isFull tells whether err is that of a full disk, and the journal can still be used. It
// notes that the disk is full.
func (r *room) isFull(err error) bool {
	if !disk.IsFull(err) || r.opts.Journal.Err() != nil {
		return false
	}
	r.fillUp(err)
	return true
}

// fillUp notes that the disk is full.
func (r *room) fillUp(err error) {
	if !r.full.Swap(true) {
		r.opts.Log.Error().Err(err).Msg("the disk is full, nothing can be written")
		r.opts.Changed()
	}
}

// refusal is the answer to a write while the disk is full. If the files are gone, the write can wait
// for the next primary.
func (r *room) refusal() error {
	if r.gone.Load() {
		return problem.RetryLater(problem.NoPrimary, "the data directory of %s was deleted, renamed or replaced: it takes no more writes, and reads go on", r.opts.Name)
	}
	return problem.RetryLater(problem.DiskFull, "the disk of %s is full: make room on it; reads go on", r.opts.Name)
}
