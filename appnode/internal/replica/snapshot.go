package replica

import (
	"context"
	"fmt"
	"io"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

const (
	// snapshotCheck is how often the growth of the journal is looked at.
	snapshotCheck = time.Second
	// holdTimes bounds the journal that is kept for standbys that catch up, as a multiple of
	// what it grows by between two snapshots.
	holdTimes = 4
)

// snapshots writes snapshots to this disk, sends them to standbys (transfer.go), and trims the journal.
type snapshots struct {
	opts      *Options
	room      *room
	records   *records
	published *published
	streams   *streams

	// The goroutine of run owns the fields below.
	previous protocol.Seq // that of the newest snapshot
	due      protocol.Seq // the journal before it may go, except for what standbys need
}

// run writes a snapshot whenever the journal has grown by the size of the last one, and by
// SnapshotBytes at least. So a byte of the journal costs no more than one of snapshots,
// however large the map.
//
// After each snapshot it trims the journal before the previous one. So a standby that
// returns finds at least as much journal as a snapshot would bring it. What standbys that
// catch up need stays longer, except on a full disk: no write ends in another snapshot there.
func (s *snapshots) run(ctx context.Context) {
	ticker := time.NewTicker(snapshotCheck)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		s.streams.forgetHolds(time.Now())
		if s.room.full.Load() {
			s.check(s.trim(), "journal not trimmed on a full disk")
		}
		written := s.records.written.Load()
		if written-s.records.snapshotAt.Load() < s.every() {
			continue
		}
		s.records.snapshotAt.Store(written)
		err := s.renew(ctx)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			// The journal still holds everything. The next try is due when that has grown a
			// little more, however large the map.
			s.records.snapshotAt.Add(s.opts.SnapshotBytes - s.every())
			s.check(err, "snapshot not written")
		}
	}
}

// check logs an error, and ends the replica if the journal cannot be used any more.
func (s *snapshots) check(err error, message string) {
	if err != nil {
		s.opts.Log.Error().Err(err).Msg(message)
		s.records.checkJournal()
	}
}

// renew writes a snapshot, and trims the journal before the previous one.
func (s *snapshots) renew(ctx context.Context) error {
	at, err := s.write(ctx)
	if err != nil {
		return err
	}
	s.due = s.previous
	if err := s.trim(); err != nil {
		return err
	}
	s.previous = at
	return nil
}

// trim removes the journal's records below due that no standby needs.
func (s *snapshots) trim() error {
	if s.due == 0 {
		return nil
	}
	return s.opts.Journal.Trim(s.keepFrom(s.due))
}

// keepFrom returns the oldest record that is to stay, where those from seq on would do but
// for standbys that catch up. A standby begins anew when it needs a record that is gone, and
// would never be in sync while clients write fast. What is kept for standbys is bounded.
func (s *snapshots) keepFrom(seq protocol.Seq) protocol.Seq {
	if s.room.full.Load() {
		return seq
	}
	keep, limit := seq, holdTimes*s.every()
	for _, need := range s.streams.needed(time.Now()) {
		if need < keep && s.opts.Journal.BytesAfter(need-1) <= limit {
			keep = need
		}
	}
	return keep
}

// every returns how much the journal grows between two snapshots, in bytes.
func (s *snapshots) every() int64 { return max(s.opts.SnapshotBytes, s.records.snapshotSize.Load()) }

// sizeOfSnapshot returns about how large a snapshot of a state is.
func sizeOfSnapshot(view *store.View) int64 {
	_, history := view.History()
	_, staged, _ := view.Stage()
	return view.Bytes() + history + staged
}

func (s *snapshots) write(ctx context.Context) (protocol.Seq, error) {
	began := time.Now()
	view := s.published.view.Load()
	err := s.opts.Journal.WriteSnapshot(s.meta(view), func(w io.Writer) error { return view.EncodeTo(until{ctx, w}) })
	s.opts.Metrics.wrote(began, err)
	if err != nil {
		return 0, fmt.Errorf("write a snapshot at %s: %w", view.Position(), err)
	}
	s.records.snapshotSize.Store(sizeOfSnapshot(view))
	s.opts.Log.Info().Stringer("position", view.Position()).Int("keys", view.Len()).Dur("took_ms", time.Since(began)).Msg("snapshot written")
	return view.Position().Seq, nil
}

// until writes until ctx ends.
type until struct {
	ctx context.Context
	w   io.Writer
}

// Write implements [io.Writer].
func (u until) Write(p []byte) (int, error) {
	if err := u.ctx.Err(); err != nil {
		return 0, err
	}
	return u.w.Write(p)
}

// meta describes a snapshot of view. The journal adds the boundaries.
func (s *snapshots) meta(view *store.View) journal.Meta {
	return journal.Meta{
		Cluster: s.opts.Cluster(), Map: s.opts.Map, Position: view.Position(), MapTime: view.MapTime(),
	}
}
