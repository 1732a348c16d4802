package journal

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file implements snapshots. A snapshot holds the map's state at one position and supersedes the records up to it.
// A journal has at most one. A new snapshot is written to a temporary file, synced, and renamed over the old one, so a
// crash leaves one or the other. The invariant is that there is no gap between the snapshot and the segments.
//
// WriteSnapshot stores the replica's own state. The segments remain valid until Trim deletes the old ones, after the
// snapshot is durable. Appends continue in the meantime. A single sync at the end would stall their syncs behind the
// entire snapshot, so the file is synced incrementally; see pacedWriter.
//
// InstallSnapshot stores a snapshot sent by another replica's StreamSnapshot, which invalidates all existing records.
// Deleting them first would lose data in a crash, and deleting them afterwards could pair the snapshot with records
// from a divergent history. The snapshot file therefore specifies a generation, and only that generation's segments are
// valid. The next generation's first segment is created in advance, so a single rename atomically replaces both
// snapshot and records.
//
// WriteSnapshot, InstallSnapshot and Trim hold snapshotLock throughout. They take writeLock only to publish the
// snapshot's position, switch generations, and detach old segments. OpenSnapshot and StreamSnapshot take neither lock.
// See "Files" and "Snapshots" in DESIGN.md.

// snapshotName is the file name of the latest snapshot.
const snapshotName = "snapshot"

// WriteSnapshot atomically and durably replaces the snapshot with a newer one. write must serialize the map's state at
// m.Position, which must be a record of this journal that does not precede the current snapshot. The journal sets
// m.Boundaries.
//
// It may run concurrently with Write, Read and Truncate; Truncate rejects positions below the new snapshot. It
// throttles itself to leave them half of the disk's time, unless the disk is very slow or Close or InstallSnapshot is
// waiting.
//
// On error, the old snapshot and the journal are unchanged, except that a failed directory sync makes the journal
// unusable.
func (j *Journal) WriteSnapshot(m Meta, write func(io.Writer) error) error {
	j.snapshotLock <- struct{}{}
	defer func() { <-j.snapshotLock }()
	if err := j.Err(); err != nil {
		return err
	}
	m, err := j.withBoundaries(m)
	if err != nil {
		return err
	}
	if err := j.beginSnapshot(m.Position); err != nil {
		return err
	}
	defer j.endSnapshot()
	temp := j.dir.path(snapshotName) + disk.TempSuffix
	err = j.dir.writeTemp("journal snapshot", temp, &j.skipThrottle, func(w io.Writer) error {
		return encodeSnapshot(w, j.generation, m, write)
	})
	if err == nil {
		err = j.opts.FS.Rename("journal snapshot", temp, j.dir.path(snapshotName))
	}
	if err != nil {
		_ = j.opts.FS.Remove("journal snapshot", temp) // on failure, the next Open removes it
		return fmt.Errorf("write snapshot at %s: %w", m.Position, err)
	}
	if err := j.opts.FS.SyncDir("journal snapshot", j.opts.Dir); err != nil {
		return j.fail(fmt.Errorf("sync directory for snapshot at %s: %w", m.Position, err))
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.snapshot = m.Position
	return nil
}

// withBoundaries returns m with the boundaries up to m.Position. It rejects metadata for another map.
func (j *Journal) withBoundaries(m Meta) (Meta, error) {
	if m.Map != j.opts.Map {
		return m, fmt.Errorf("snapshot belongs to map %d, not to map %d", m.Map, j.opts.Map)
	}
	boundaries := j.Boundaries()
	n := slices.IndexFunc(boundaries, func(b protocol.Boundary) bool { return b.First > m.Position.Seq })
	if n < 0 {
		n = len(boundaries)
	}
	m.Boundaries = boundaries[:n:n]
	return m, nil
}

// beginSnapshot checks that p is a record of the journal and protects it from truncation until endSnapshot. It takes
// writeLock to wait for any Truncate in progress.
func (j *Journal) beginSnapshot(p protocol.Position) error {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	j.mu.Lock()
	defer j.mu.Unlock()
	epoch, ok := protocol.EpochAt(j.boundaries, p.Seq)
	if !ok || epoch != p.Epoch || p.Seq > j.last.Seq || p.Seq < j.snapshot.Seq {
		return fmt.Errorf("invalid snapshot position %s: current snapshot is at %s and journal ends at %s",
			p, j.snapshot, j.last)
	}
	j.pendingSnapshot = p.Seq
	return nil
}

func (j *Journal) endSnapshot() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.pendingSnapshot = 0
}

// Trim removes the oldest segments whose records are all below keep and included in the snapshot. It removes only
// entire segments, and never the active one. Deleting the files does not block writes. On error, the journal remains
// usable and the next Trim retries the failed deletions.
func (j *Journal) Trim(keep protocol.Seq) error {
	j.snapshotLock <- struct{}{}
	defer func() { <-j.snapshotLock }()
	old, err := j.detachBelow(keep)
	if err != nil || len(old)+len(j.pendingDeletes) == 0 {
		return err
	}
	j.opts.Log.Debug().Int("segments", len(old)).Uint64("first", uint64(j.First())).Msg("trimmed journal")
	for _, s := range old {
		j.pendingDeletes = append(j.pendingDeletes, s.header.fileName())
	}
	// Continue past a failed deletion, or the disk would fill up. Open tolerates the gap.
	errs := []error{closeSegments(old)}
	j.pendingDeletes = slices.DeleteFunc(j.pendingDeletes, func(name string) bool {
		err := j.dir.removeFiles("journal trim", []string{name})
		errs = append(errs, err)
		return err == nil
	})
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("trim below record %d: %w", keep, err)
	}
	return nil
}

// detachBelow removes the segments that Trim may delete from the in-memory state and returns them.
func (j *Journal) detachBelow(keep protocol.Seq) ([]*segment, error) {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return nil, err
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	keep = min(keep, j.snapshot.Seq+1)
	n := 0
	for n < len(j.segments)-1 && j.segments[n].last < keep {
		n++ // an empty segment has last == 0 and is removed with its neighbors
	}
	old := j.segments[:n]
	j.segments = slices.Clone(j.segments[n:])
	if n > 0 {
		j.removals++
	}
	return old, nil
}

// OpenSnapshot opens the latest snapshot, or returns ErrNoSnapshot. The reader yields the map's state. Because the
// checksum is in the trailer, the state is verified only once the reader returns io.EOF. The reader remains valid if
// the snapshot is replaced. The caller must close it.
func (j *Journal) OpenSnapshot() (Meta, io.ReadCloser, error) {
	f, err := openSnapshotFile(j.dir, "journal snapshot")
	if err != nil {
		return Meta{}, nil, err
	}
	return f.meta, f, nil
}

// snapshotFile reads a snapshot from its file.
type snapshotFile struct {
	decoder
	file disk.File
}

// openSnapshotFile opens the snapshot and reads its metadata, or returns ErrNoSnapshot.
func openSnapshotFile(d directory, op string) (*snapshotFile, error) {
	file, err := d.FS.OpenFile(op, d.path(snapshotName), os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrNoSnapshot
	}
	if err != nil {
		return nil, fmt.Errorf("open snapshot: %w", err)
	}
	f := &snapshotFile{r: file, file: file}
	err = f.readHeader()
	if err == nil && f.meta.Map != d.Map {
		// The file is either corrupt or belongs to another map. Only the trailing checksum can distinguish the two.
		_, err = io.Copy(io.Discard, f)
		if err == nil {
			err = fmt.Errorf("snapshot belongs to map %d, not to map %d", f.meta.Map, d.Map)
		}
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return f, nil
}

func (f *snapshotFile) Close() error { return f.file.Close() }

// StreamSnapshot writes a snapshot to w for InstallSnapshot, without creating a file. write must serialize the map's
// state at m.Position, which must be a record of this journal or its snapshot's position. The journal sets
// m.Boundaries. The first skip bytes are omitted, so that an interrupted transfer can resume.
func (j *Journal) StreamSnapshot(w io.Writer, skip uint64, m Meta, write func(io.Writer) error) error {
	m, err := j.withBoundaries(m)
	if err != nil {
		return fmt.Errorf("stream snapshot at %s: %w", m.Position, err)
	}
	if err := encodeSnapshot(&skipWriter{w: w, skip: skip}, 0, m, write); err != nil {
		return fmt.Errorf("stream snapshot at %s: %w", m.Position, err)
	}
	return nil
}

// skipWriter discards the first skip bytes and forwards the rest to w.
type skipWriter struct {
	w    io.Writer
	skip uint64
}

func (s *skipWriter) Write(p []byte) (int, error) {
	drop := int(min(s.skip, uint64(len(p))))
	s.skip -= uint64(drop)
	if drop == len(p) {
		return len(p), nil
	}
	n, err := s.w.Write(p[drop:])
	return drop + n, err
}

// InstallSnapshot replaces the entire journal with a snapshot read from r, as written by StreamSnapshot. Afterwards the
// journal has no records, and Last returns the snapshot's position. It does not read past the end of the snapshot.
//
// read receives the snapshot's metadata and the map's state. It may reject the snapshot by returning an error, and need
// not consume all of the state.
//
// The old data is retained until read has accepted the new snapshot and the snapshot is complete, verified and durable,
// so a crash leaves either the old data or the new. On error, the journal is unchanged unless Err also returns an
// error.
func (j *Journal) InstallSnapshot(r io.Reader, read func(Meta, io.Reader) error) (Meta, error) {
	j.skipThrottle.Store(true)
	j.snapshotLock <- struct{}{}
	j.skipThrottle.Store(false)
	defer func() { <-j.snapshotLock }()
	if err := j.Err(); err != nil {
		return Meta{}, err
	}
	generation := j.generation + 1
	temp := j.dir.path(snapshotName) + disk.TempSuffix
	m, err := j.dir.receiveSnapshot(temp, generation, r, read)
	if err == nil {
		err = j.switchGeneration(temp, generation, m)
	}
	if err != nil {
		_ = j.opts.FS.Remove("journal install", temp) // on failure, the next Open removes it
		return Meta{}, fmt.Errorf("install snapshot: %w", err)
	}
	return m, nil
}

// receiveSnapshot copies the snapshot from r to the file temp, verifies it, and syncs it. It rewrites the header to
// specify generation. read observes the state as it is copied.
func (d directory) receiveSnapshot(
	temp string, generation uint64, r io.Reader, read func(Meta, io.Reader) error,
) (m Meta, err error) {
	err = d.writeTemp("journal install", temp, nil, func(w io.Writer) error {
		if _, err := w.Write(encodeSnapshotHeader(generation)); err != nil {
			return err
		}
		dec := &decoder{r: io.TeeReader(r, &skipWriter{w: w, skip: snapshotHeaderSize})}
		if err := dec.readHeader(); err != nil {
			return err
		}
		m = dec.meta
		if m.Map != d.Map {
			return fmt.Errorf("snapshot belongs to map %d, not to map %d", m.Map, d.Map)
		}
		if err := read(m, dec); err != nil {
			return err
		}
		// Copy and verify whatever read did not consume. The struct hides io.Discard's ReadFrom, which would use a
		// smaller buffer.
		_, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, dec, make([]byte, chunkSize))
		return err
	})
	return m, err
}

// switchGeneration makes the snapshot in temp the journal's sole content. The rename does so atomically, because the
// snapshot specifies the generation of valid segments. The caller must hold snapshotLock.
func (j *Journal) switchGeneration(temp string, generation uint64, m Meta) error {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return err
	}
	s, err := j.dir.createSegment("journal install", generation, 0, j.opts.firstSegmentSize(), j.stop)
	if err != nil {
		return err
	}
	err = j.opts.FS.Rename("journal install", temp, j.dir.path(snapshotName))
	if disk.IsFull(err) {
		// The rename did not happen, so the old generation is still valid.
		return errors.Join(err, s.file.Close())
	}
	if err == nil {
		err = j.opts.FS.SyncDir("journal install", j.opts.Dir)
	}
	if err != nil {
		// The rename may or may not have taken effect, so only the next Open can determine which segments are valid.
		return errors.Join(j.fail(fmt.Errorf("rename snapshot: %w", err)), s.file.Close())
	}
	if err := j.preparer.dropNext(); err != nil {
		j.opts.Log.Warn().Err(err).Msg("failed to remove preallocated segment")
	}
	j.mu.Lock()
	old := j.segments
	j.segments = []*segment{s}
	j.generation = generation
	j.last, j.snapshot = m.Position, m.Position
	j.boundaries = append([]protocol.Boundary(nil), m.Boundaries...)
	j.removals++
	j.mu.Unlock()
	j.preparer.start(j.active(), 0)
	if err := j.dir.removeSegments("journal install", old); err != nil {
		j.opts.Log.Warn().Err(err).Msg("failed to remove obsolete segments")
	}
	return nil
}

// writeTemp writes and syncs a snapshot's temporary file through a pacedWriter. It throttles until skipThrottle is set,
// and not at all if skipThrottle is nil.
func (d directory) writeTemp(op, temp string, skipThrottle *atomic.Bool, fill func(io.Writer) error) (err error) {
	f, err := d.FS.OpenFile(op, temp, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := fill(&pacedWriter{file: f, op: op, skipThrottle: skipThrottle}); err != nil {
		return err
	}
	return f.Sync(op)
}

const (
	// bytesPerSync is the amount of snapshot data written between syncs. It roughly bounds the data that a batch's sync
	// has to wait for.
	bytesPerSync = 1 << 20
	// minSyncPause is the minimum pause after each sync. It limits snapshot throughput to 125 MiB/s.
	minSyncPause = 8 * time.Millisecond
	// maxSyncPause is the maximum pause after each sync, so that a snapshot completes even on a slow disk.
	maxSyncPause = 100 * time.Millisecond
)

// pacedWriter writes a large file without stalling batch syncs, by syncing every bytesPerSync bytes. It can also
// throttle, pausing after each sync for as long as that portion took to write, clamped to [minSyncPause, maxSyncPause].
// This leaves other writes at least half of the disk's time unless the disk is overloaded.
type pacedWriter struct {
	file         disk.File
	op           string
	skipThrottle *atomic.Bool // throttling is disabled if nil or set
	unsynced     int          // bytes written since the last sync
	start        time.Time    // time of the first write since the last sync
}

func (p *pacedWriter) Write(b []byte) (int, error) {
	if p.unsynced == 0 {
		p.start = time.Now()
	}
	n, err := p.file.Write(b)
	p.unsynced += n
	if err != nil || p.unsynced < bytesPerSync {
		return n, err
	}
	p.unsynced = 0
	if err := p.file.Datasync(p.op); err != nil {
		return n, fmt.Errorf("sync partial snapshot: %w", err)
	}
	if p.skipThrottle != nil && !p.skipThrottle.Load() {
		time.Sleep(min(max(time.Since(p.start), minSyncPause), maxSyncPause))
	}
	return n, nil
}
