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

func (f *snapshotFile) Close() error { return f.file.Close() }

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
