package replica

import (
	"context"
	"sync/atomic"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

const (
	// FirstScrubDelay bounds the time from startup to the first scrub. Without it, a node that restarts more often than
	// the scrub interval would never scrub. Recovery is no substitute, because it may read from the page cache.
	FirstScrubDelay = time.Minute
	// A failed repair is retried with exponential backoff between these delays.
	minRepairDelay = time.Second
	maxRepairDelay = time.Minute
)

// scrubber periodically verifies the journal and repairs it from the in-memory state, regardless of who detected the
// corruption.
//
// A snapshot alone would repair nothing, because Trim keeps the active segment and Open verifies every segment. A
// repair therefore rotates to a new segment, waits until all earlier records are applied, writes a snapshot, trims the
// journal and verifies the result. The replica keeps its role and stays in sync throughout, because its memory may hold
// the last intact state.
type scrubber struct {
	opts         *Options
	snapshots    *snapshots
	repairNeeded wake.Notifier // wakes run when corruption is set

	corruption atomic.Pointer[error] // cause of the repair in progress, or nil
	lastScrub  *timestamp            // when the journal was last found intact
}

// report reports whether err indicates journal corruption and, if so, starts a repair. It never blocks.
func (s *scrubber) report(err error) bool {
	if !journal.IsCorrupt(err) {
		return false
	}
	if s.corruption.CompareAndSwap(nil, &err) {
		s.opts.Log.Error().Err(err).Msg("journal is corrupt, repairing it from memory")
		s.opts.Metrics.CountCorruption()
		s.opts.OnChange()
		s.repairNeeded.Notify()
	}
	return true
}

// run scrubs and repairs until ctx is done.
func (s *scrubber) run(ctx context.Context) {
	var scrubC <-chan time.Time // nil if scrubbing is disabled
	if s.opts.ScrubInterval > 0 {
		scrubC = time.After(min(s.opts.ScrubInterval, FirstScrubDelay))
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.repairNeeded:
			s.repair(ctx)
		case <-scrubC:
			scrubC = time.After(s.opts.ScrubInterval)
			err := s.verify(ctx)
			// A data directory that was deleted or replaced is reported elsewhere.
			if err != nil && ctx.Err() == nil && s.opts.Journal.CheckPath() == nil && !s.report(err) {
				s.opts.Log.Warn().Err(err).Msg("failed to scrub journal")
				scrubC = time.After(min(s.opts.ScrubInterval, FirstScrubDelay))
			}
		}
	}
}

// verify verifies the journal. A node's replicas verify one at a time, so the rate limit applies to the whole node.
func (s *scrubber) verify(ctx context.Context) error {
	select {
	case s.opts.Shared.scrubSlot <- struct{}{}:
		defer func() { <-s.opts.Shared.scrubSlot }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if err := s.opts.Journal.Verify(ctx); err != nil {
		return err
	}
	s.lastScrub.setNow()
	return nil
}

// repair rewrites the journal until it is intact or ctx is done.
func (s *scrubber) repair(ctx context.Context) {
	var end protocol.Seq
	rotated := false // Rotating on every attempt would pile up segments while no snapshot can be written.
	attempt := func() error {
		err := s.opts.Journal.CheckPath() // The path may belong to another data directory by now.
		if err != nil {
			return err
		}

		if !rotated {
			if end, err = s.opts.Journal.Rotate(); err != nil {
				return err
			}
			rotated = true
		}
		if err := s.replaceUpTo(ctx, end); err != nil {
			return err
		}

		rotated = false
		return s.verify(ctx)
	}

	for delay := minRepairDelay; ; delay = min(2*delay, maxRepairDelay) {
		err := attempt()
		if err == nil {
			break
		}
		if ctx.Err() == nil {
			s.snapshots.handleError(err, "failed to repair journal")
		}
		if wake.Sleep(ctx, delay) != nil {
			return
		}
	}
	s.corruption.Store(nil)
	s.opts.Log.Info().Msg("journal repaired")
	s.opts.OnChange()
}

// replaceUpTo replaces the snapshot and the segments up to end with a new snapshot. A standby that still needs the
// trimmed records receives a snapshot instead.
func (s *scrubber) replaceUpTo(ctx context.Context, end protocol.Seq) error {
	if err := s.snapshots.writeUpTo(ctx, end, maxRepairDelay); err != nil {
		return err
	}
	return s.opts.Journal.Trim(end + 1)
}

// Corruption returns the error that started the repair in progress, or nil if there is none.
func (r *Replica) Corruption() error {
	if err := r.scrubber.corruption.Load(); err != nil {
		return *err
	}
	return nil
}
