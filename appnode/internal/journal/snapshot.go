package journal

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const snapshotName = "snapshot"

// WriteSnapshot replaces the snapshot by a newer one, durably. After a crash the
// journal has either the old snapshot or the new. write writes the map's state at
// m.Position, which must be a record of this journal and not older than the present
// snapshot. The journal sets m.Boundaries.
//
// It may run concurrently with Write, Read and Cut; Cut refuses to cut below it. It
// leaves them half of the disk's time, unless the disk is very slow or a caller waits
// for the end of the snapshot.
//
// After an error the old snapshot and the journal are unchanged. But if the sync of the
// directory failed, the journal is unusable.
func (j *Journal) WriteSnapshot(m Meta, write func(io.Writer) error) error {
	j.snapshots <- struct{}{}
	defer func() { <-j.snapshots }()
	if err := j.Err(); err != nil {
		return err
	}
	m, err := j.complete(m)
	if err != nil {
		return err
	}
	if err := j.beginSnapshot(m.Position); err != nil {
		return err
	}
	defer j.endSnapshot()
	temp := filepath.Join(j.o.Dir, snapshotName) + disk.TempSuffix
	err = j.o.writeTemp("journal snapshot", temp, &j.hurry, func(w io.Writer) error {
		return encodeSnapshot(w, j.generation, m, write)
	})
	if err == nil {
		err = j.o.FS.Rename("journal snapshot", temp, filepath.Join(j.o.Dir, snapshotName))
	}
	if err != nil {
		_ = j.o.FS.Remove("journal snapshot", temp) // if this fails, the next Open removes it
		return fmt.Errorf("write snapshot at %s: %w", m.Position, err)
	}
	if err := j.o.FS.SyncDir("journal snapshot", j.o.Dir); err != nil {
		return j.fail(fmt.Errorf("sync the directory of the snapshot at %s: %w", m.Position, err))
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.snapshot = m.Position
	return nil
}

// complete returns m with the boundaries up to m.Position.
func (j *Journal) complete(m Meta) (Meta, error) {
	if m.Map != j.o.Map {
		return m, fmt.Errorf("a snapshot of map %d does not belong to the journal of map %d", m.Map, j.o.Map)
	}
	all := j.Boundaries()
	n := slices.IndexFunc(all, func(b protocol.Boundary) bool { return b.First > m.Position.Seq })
	if n < 0 {
		n = len(all)
	}
	m.Boundaries = all[:n:n]
	return m, nil
}

// beginSnapshot prevents Cut from removing records up to p while their snapshot is
// written.
func (j *Journal) beginSnapshot(p protocol.Position) error {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	j.mu.Lock()
	defer j.mu.Unlock()
	if e, ok := epochAt(j.boundaries, p.Seq); !ok || e != p.Epoch || p.Seq > j.last.Seq || p.Seq < j.snapshot.Seq {
		return fmt.Errorf("a snapshot at %s does not fit the journal, whose snapshot is at %s and whose end at %s", p, j.snapshot, j.last)
	}
	j.writingAt = p.Seq
	return nil
}

func (j *Journal) endSnapshot() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.writingAt = 0
}

// Trim removes the oldest segments if all of their records are below keep and included
// in the snapshot. It never removes a part of a segment, nor the one that is written
// to. Writes do not wait for it. After an error the journal remains usable, and the
// next Open removes the rest.
func (j *Journal) Trim(keep protocol.Seq) error {
	j.snapshots <- struct{}{}
	defer func() { <-j.snapshots }()
	old, err := j.forgetBelow(keep)
	if err != nil || len(old) == 0 {
		return err
	}
	j.o.Log.Debug().Int("segments", len(old)).Uint64("first", uint64(j.First())).Msg("journal trimmed")
	if err := j.o.discard("journal trim", old); err != nil {
		return fmt.Errorf("trim below record %d: %w", keep, err)
	}
	return nil
}

// forgetBelow removes the segments for Trim from memory and returns them.
func (j *Journal) forgetBelow(keep protocol.Seq) ([]*segment, error) {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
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
		j.shape++
	}
	return old, nil
}

// OpenSnapshot opens the newest snapshot, or returns ErrNoSnapshot. The reader returns
// the map's state, and io.EOF only if all of it was valid. It stays usable when a newer
// snapshot replaces this one.
func (j *Journal) OpenSnapshot() (Meta, io.ReadCloser, error) {
	f, err := openSnapshotFile(&j.o, "journal snapshot")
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

func openSnapshotFile(o *Options, op string) (*snapshotFile, error) {
	file, err := o.FS.OpenFile(op, filepath.Join(o.Dir, snapshotName), os.O_RDONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrNoSnapshot
	}
	if err != nil {
		return nil, fmt.Errorf("open snapshot: %w", err)
	}
	f := &snapshotFile{decoder: decoder{r: file}, file: file}
	err = f.begin()
	if err == nil && f.meta.Map != o.Map {
		// The checksum is at the end of the file, so all of it must be read.
		if _, err = io.Copy(io.Discard, f); err == nil {
			err = fmt.Errorf("the snapshot belongs to map %d, not to map %d", f.meta.Map, o.Map)
		}
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return f, nil
}

func (f *snapshotFile) Close() error { return f.file.Close() }

// StreamSnapshot writes a snapshot to w, in the form that InstallSnapshot reads,
// without creating a file. write writes the map's state at m.Position, which must be a
// record of this journal or the position of its snapshot. The journal sets
// m.Boundaries. The first skip bytes are left out: the reader has them already.
func (j *Journal) StreamSnapshot(w io.Writer, skip uint64, m Meta, write func(io.Writer) error) error {
	m, err := j.complete(m)
	if err == nil {
		err = encodeSnapshot(&skipper{w: w, skip: skip}, 0, m, write)
	}
	if err != nil {
		return fmt.Errorf("stream snapshot at %s: %w", m.Position, err)
	}
	return nil
}

// skipper drops the first bytes that are written to it, and passes on the rest.
type skipper struct {
	w    io.Writer
	skip uint64
}

func (s *skipper) Write(p []byte) (int, error) {
	drop := int(min(s.skip, uint64(len(p))))
	s.skip -= uint64(drop)
	if drop == len(p) {
		return len(p), nil
	}
	n, err := s.w.Write(p[drop:])
	return drop + n, err
}

// InstallSnapshot reads a snapshot from r, in the form that StreamSnapshot writes, and
// replaces the whole journal by it. Afterwards Last is the snapshot's position, and the
// journal has no records. It reads no byte beyond the snapshot. read gets the meta part and the map's
// state. It can refuse the snapshot, and need not read all of the state.
//
// The old data stays until read has accepted the new snapshot, and it is complete, verified and durable. After a
// crash the journal has either the old data or the new. After an error it is unchanged,
// unless Err says that it failed.
func (j *Journal) InstallSnapshot(r io.Reader, read func(Meta, io.Reader) error) (Meta, error) {
	j.hurry.Store(true)
	j.snapshots <- struct{}{}
	j.hurry.Store(false)
	defer func() { <-j.snapshots }()
	if err := j.Err(); err != nil {
		return Meta{}, err
	}
	generation := j.generation + 1
	temp := filepath.Join(j.o.Dir, snapshotName) + disk.TempSuffix
	m, err := j.o.copySnapshot(temp, generation, r, read)
	if err == nil {
		err = j.replace(temp, generation, m)
	}
	if err != nil {
		_ = j.o.FS.Remove("journal install", temp) // if this fails, the next Open removes it
		return Meta{}, fmt.Errorf("install snapshot: %w", err)
	}
	return m, nil
}

// copySnapshot copies a snapshot to a file, durably, and verifies it.
func (o *Options) copySnapshot(temp string, generation uint64, r io.Reader, read func(Meta, io.Reader) error) (m Meta, err error) {
	err = o.writeTemp("journal install", temp, nil, func(w io.Writer) error {
		if _, err := w.Write(encodeHead(generation)); err != nil {
			return err
		}
		d := &decoder{r: io.TeeReader(r, &skipper{w: w, skip: headSize})}
		if err := d.begin(); err != nil {
			return err
		}
		m = d.meta
		if m.Map != o.Map {
			return fmt.Errorf("it is of map %d, and the journal of map %d", m.Map, o.Map)
		}
		if err := read(m, d); err != nil {
			return err
		}
		_, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, d, make([]byte, chunkSize))
		return err
	})
	return m, err
}

// replace makes the snapshot in the file temp the journal's only content. The rename
// does that atomically: the snapshot names the generation of segments that is valid
// from then on.
func (j *Journal) replace(temp string, generation uint64, m Meta) error {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	if err := j.Err(); err != nil {
		return err
	}
	s, err := j.o.makeSegment("journal install", generation, 0, j.o.firstSize(), j.stop)
	if err != nil {
		return err
	}
	err = j.o.FS.Rename("journal install", temp, filepath.Join(j.o.Dir, snapshotName))
	if disk.IsFull(err) {
		return errors.Join(err, s.file.Close())
	}
	if err == nil {
		err = j.o.FS.SyncDir("journal install", j.o.Dir)
	}
	if err != nil {
		// It is unknown whether the rename took effect, and so which segments are
		// valid. The next Open finds out.
		return errors.Join(j.fail(fmt.Errorf("rename the snapshot: %w", err)), s.file.Close())
	}
	if err := j.preparer.dropNext(); err != nil {
		j.o.Log.Warn().Err(err).Msg("a prepared segment could not be removed")
	}
	j.mu.Lock()
	old := j.segments
	j.segments = []*segment{s}
	j.generation = generation
	j.last, j.snapshot = m.Position, m.Position
	j.boundaries = append([]protocol.Boundary(nil), m.Boundaries...)
	j.shape++
	j.mu.Unlock()
	j.preparer.prepare(j.current(), 0)
	if err := j.o.discard("journal install", old); err != nil {
		j.o.Log.Warn().Err(err).Msg("replaced segments could not be removed")
	}
	return nil
}

// writeTemp writes and syncs a temporary file that will be renamed. It writes gently
// until hurry is set, and at full speed if hurry is nil.
func (o *Options) writeTemp(op, temp string, hurry *atomic.Bool, fill func(io.Writer) error) (err error) {
	f, err := o.FS.OpenFile(op, temp, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := fill(&drip{file: f, op: op, hurry: hurry}); err != nil {
		return err
	}
	return f.Sync(op)
}

const (
	// dripBytes is how much of a snapshot file is written between two syncs. A sync of
	// records waits for at most that much.
	dripBytes = 1 << 20
	// dripEvery is the least time for one part of a gentle file, which limits it to 128
	// MiB a second.
	dripEvery = 8 * time.Millisecond
	// dripRest bounds the pause after a part.
	dripRest = 100 * time.Millisecond
)

// drip writes a long file without blocking the syncs of records for long. It writes in
// parts, and syncs each before the next. In gentle mode it also pauses after each part
// for as long as the part took, at most dripRest. So the disk has at least half of its
// time for other writes, unless it is overloaded.
type drip struct {
	file  disk.File
	op    string
	hurry *atomic.Bool // nil: not gentle; otherwise gentle until it is set
	waits int          // bytes that are not synced yet
	began time.Time    // when the present part began
}

func (d *drip) Write(p []byte) (int, error) {
	if d.waits == 0 {
		d.began = time.Now()
	}
	n, err := d.file.Write(p)
	if d.waits += n; err != nil || d.waits < dripBytes {
		return n, err
	}
	d.waits = 0
	if err := d.file.Datasync(d.op); err != nil {
		return n, fmt.Errorf("sync a part: %w", err)
	}
	if d.hurry != nil && !d.hurry.Load() {
		time.Sleep(min(max(time.Since(d.began), dripEvery), dripRest))
	}
	return n, nil
}
