package journal

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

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

// discard closes and removes segments that are no longer valid, in order.
func (o *Options) discard(op string, old []*segment) error {
	errs := []error{closeAll(old)}
	var names []string
	for _, s := range old {
		names = append(names, segmentName(s.header.generation, s.header.index))
	}
	return errors.Join(append(errs, o.removeAll(op, names))...)
}
