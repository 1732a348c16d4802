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

// This file handles snapshots. A snapshot holds the map's state at one position, and makes the records up to that
// position unnecessary. The journal has at most one. A new one is written to a temporary file, synced, and renamed
// over the old one, so a crash leaves one of the two. The invariant is that the snapshot and the segments together
// have no gap.
//
// WriteSnapshot stores the replica's own state. The segments stay valid, and Trim deletes the old ones later, when
// the snapshot is durable. Batches are written meanwhile. Writing the whole file and syncing it once would stall
// their syncs behind all of its data, so the file is written in small synced pieces; see pacedWriter.
//
// InstallSnapshot stores a snapshot from another replica, which sends it with StreamSnapshot. All existing records
// become invalid. Deleting them first would lose the data in a crash. Deleting them afterwards could leave a
// snapshot with records of another history. So the snapshot file names a generation, and only segments of that
// generation count. The first segment of the next generation is created beforehand, and the one rename then
// replaces snapshot and records together.
//
// WriteSnapshot, InstallSnapshot and Trim hold snapshotLock throughout. They take writeLock only to announce the
// snapshot's position, to switch the generation, and to detach old segments. OpenSnapshot and StreamSnapshot take
// neither lock. See "Files" and "Snapshots do not stop writers" in DESIGN.md.

// snapshotName is the name of the file that holds the newest snapshot.
const snapshotName = "snapshot"

// WriteSnapshot durably replaces the snapshot by a newer one. After a crash the journal has either the old snapshot
// or the new. write must write the map's state at m.Position. That position must be a record of this journal, and
// not older than the present snapshot. The journal sets m.Boundaries.
//
// It may run concurrently with Write, Read and Cut; Cut refuses to cut below it. It pauses so that they have half
// of the disk's time, unless the disk is very slow, or Close or InstallSnapshot is waiting.
//
// After an error the old snapshot and the journal are unchanged. But if the sync of the directory failed, the
// journal is unusable.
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
	err = j.dir.writeTemp("journal snapshot", temp, &j.snapshotAwaited, func(w io.Writer) error {
		return encodeSnapshot(w, j.generation, m, write)
	})
	if err == nil {
		err = j.opts.FS.Rename("journal snapshot", temp, j.dir.path(snapshotName))
	}
	if err != nil {
		_ = j.opts.FS.Remove("journal snapshot", temp) // if this fails, the next Open removes it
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

// withBoundaries returns m with the boundaries up to m.Position. It refuses the description of another map.
func (j *Journal) withBoundaries(m Meta) (Meta, error) {
	if m.Map != j.opts.Map {
		return m, fmt.Errorf("snapshot belongs to map %d, not to map %d", m.Map, j.opts.Map)
	}
	all := j.Boundaries()
	n := slices.IndexFunc(all, func(b protocol.Boundary) bool { return b.First > m.Position.Seq })
	if n < 0 {
		n = len(all)
	}
	m.Boundaries = all[:n:n]
	return m, nil
}

// beginSnapshot checks that p is a record of the journal, and keeps Cut from removing it until endSnapshot. It
// takes writeLock to wait for a Cut that is already running.
func (j *Journal) beginSnapshot(p protocol.Position) error {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	j.mu.Lock()
	defer j.mu.Unlock()
	epoch, ok := epochAt(j.boundaries, p.Seq)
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

// Trim removes the oldest segments, as far as all of their records are below keep and included in the snapshot. It
// never removes a part of a segment, nor the active segment. Writes do not wait while the files are deleted. After
// an error the journal remains usable, and the next Trim retries the files that it could not delete.
func (j *Journal) Trim(keep protocol.Seq) error {
	j.snapshotLock <- struct{}{}
	defer func() { <-j.snapshotLock }()
	old, err := j.detachBelow(keep)
	if err != nil || len(old)+len(j.undeleted) == 0 {
		return err
	}
	j.opts.Log.Debug().Int("segments", len(old)).Uint64("first", uint64(j.First())).Msg("trimmed journal")
	for _, s := range old {
		j.undeleted = append(j.undeleted, s.header.fileName())
	}
	// A file that cannot be deleted must not keep the later ones, or the disk would fill up. Open tolerates the gap.
	errs := []error{closeSegments(old)}
	j.undeleted = slices.DeleteFunc(j.undeleted, func(name string) bool {
		err := j.dir.removeFiles("journal trim", []string{name})
		errs = append(errs, err)
		return err == nil
	})
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("trim below record %d: %w", keep, err)
	}
	return nil
}

// detachBelow removes the segments that Trim may delete from the state in memory, and returns them.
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
		n++ // a segment without records has last 0, and is removed with its neighbours
	}
	old := j.segments[:n]
	j.segments = slices.Clone(j.segments[n:])
	if n > 0 {
		j.removals++
	}
	return old, nil
}

// OpenSnapshot opens the newest snapshot, or returns ErrNoSnapshot. The reader returns the map's state. The
// checksum is at the end, so the state is known to be valid only when the reader returns io.EOF. The reader stays
// usable when a newer snapshot replaces this one. The caller must close it.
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

// openSnapshotFile opens the snapshot and reads its description, or returns ErrNoSnapshot.
func openSnapshotFile(d directory, op string) (*snapshotFile, error) {
	file, err := d.FS.OpenFile(op, d.path(snapshotName), os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrNoSnapshot
	}
	if err != nil {
		return nil, fmt.Errorf("open snapshot: %w", err)
	}
	f := &snapshotFile{decoder: decoder{r: file}, file: file}
	err = f.readHead()
	if err == nil && f.meta.Map != d.Map {
		// The file is either damaged or of another map. Only the checksum at its end tells which.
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

// StreamSnapshot writes a snapshot to w, in the form that InstallSnapshot reads, without creating a file. write
// must write the map's state at m.Position, which must be a record of this journal or the position of its snapshot.
// The journal sets m.Boundaries. The first skip bytes are left out, so that an interrupted transfer can resume.
func (j *Journal) StreamSnapshot(w io.Writer, skip uint64, m Meta, write func(io.Writer) error) error {
	m, err := j.withBoundaries(m)
	if err == nil {
		err = encodeSnapshot(&skipWriter{w: w, skip: skip}, 0, m, write)
	}
	if err != nil {
		return fmt.Errorf("stream snapshot at %s: %w", m.Position, err)
	}
	return nil
}

// skipWriter drops the first skip bytes that are written to it, and passes the rest on to w.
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

// InstallSnapshot reads a snapshot from r, in the form that StreamSnapshot writes, and replaces the whole journal
// by it. Afterwards Last is the snapshot's position, and the journal has no records. It reads no byte of r beyond
// the snapshot.
//
// read receives the snapshot's description and the map's state. It can refuse the snapshot with an error, and need
// not read all of the state.
//
// The old data stays until read has accepted the new snapshot, and that is complete, verified and durable. After a
// crash the journal has either the old data or the new. After an error it is unchanged, unless Err returns an error
// too.
func (j *Journal) InstallSnapshot(r io.Reader, read func(Meta, io.Reader) error) (Meta, error) {
	j.snapshotAwaited.Store(true)
	j.snapshotLock <- struct{}{}
	j.snapshotAwaited.Store(false)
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
		_ = j.opts.FS.Remove("journal install", temp) // if this fails, the next Open removes it
		return Meta{}, fmt.Errorf("install snapshot: %w", err)
	}
	return m, nil
}

// receiveSnapshot copies the snapshot from r to the file temp, verifies it, and syncs the file. The copy gets a new
// head, which names generation. read sees the state while it is copied.
func (d directory) receiveSnapshot(
	temp string, generation uint64, r io.Reader, read func(Meta, io.Reader) error,
) (m Meta, err error) {
	err = d.writeTemp("journal install", temp, nil, func(w io.Writer) error {
		if _, err := w.Write(encodeHead(generation)); err != nil {
			return err
		}
		dec := &decoder{r: io.TeeReader(r, &skipWriter{w: w, skip: headSize})}
		if err := dec.readHead(); err != nil {
			return err
		}
		m = dec.meta
		if m.Map != d.Map {
			return fmt.Errorf("snapshot belongs to map %d, not to map %d", m.Map, d.Map)
		}
		if err := read(m, dec); err != nil {
			return err
		}
		// Copy and verify what read has left. The struct hides ReadFrom of io.Discard, which would use a smaller
		// buffer.
		_, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, dec, make([]byte, chunkSize))
		return err
	})
	return m, err
}

// switchGeneration makes the snapshot in the file temp the journal's only content. The rename does that atomically,
// because the snapshot names the generation whose segments are valid. The caller holds snapshotLock.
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
		// It is unknown whether the rename took effect, and so which segments are
		// valid. The next Open finds out.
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

// writeTemp writes and syncs the temporary file of a snapshot, through a pacedWriter. It pauses between pieces
// until awaited is set. If awaited is nil, it never pauses.
func (d directory) writeTemp(op, temp string, awaited *atomic.Bool, fill func(io.Writer) error) (err error) {
	f, err := d.FS.OpenFile(op, temp, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := fill(&pacedWriter{file: f, op: op, awaited: awaited}); err != nil {
		return err
	}
	return f.Sync(op)
}

const (
	// bytesPerSync is how much of a snapshot file is written between two syncs. The sync of a batch waits for about
	// that much at most.
	bytesPerSync = 1 << 20
	// minSyncPause is the shortest pause after a piece. It limits a snapshot to 125 MiB a second.
	minSyncPause = 8 * time.Millisecond
	// maxSyncPause is the longest pause after a piece, so that a snapshot also ends on a slow disk.
	maxSyncPause = 100 * time.Millisecond
)

// pacedWriter writes a long file without delaying the syncs of batches for long. It syncs each piece before it
// writes the next. It can also pause after each piece for as long as the piece took, within minSyncPause and
// maxSyncPause. Other writes then have at least half of the disk's time, unless the disk is overloaded.
type pacedWriter struct {
	file     disk.File
	op       string
	awaited  *atomic.Bool // the writer pauses only if this is not nil and not set
	unsynced int          // bytes that are not synced yet
	start    time.Time    // when the present piece began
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
	if p.awaited != nil && !p.awaited.Load() {
		time.Sleep(min(max(time.Since(p.start), minSyncPause), maxSyncPause))
	}
	return n, nil
}
