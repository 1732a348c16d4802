package journal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file implements scrubbing of an open journal, and the first step of its repair.
//
// Verify compares the files with the in-memory state rather than running recovery, which would mistake a corrupt final
// batch for a torn write, and a stale version of a file for the current one.
//
// Files are read without a lock, so a concurrent Truncate, Trim or InstallSnapshot can make a healthy file look
// corrupt. A mismatch therefore counts only if a second read confirms it and nothing was removed during that read. See
// "Scrubbing and repair" in DESIGN.md.

// IsCorrupt reports whether an error from Read, Truncate or Verify means that stored data is invalid or unreadable.
func IsCorrupt(err error) bool {
	_, ok := corruptionReason(err)
	return ok
}

// classifyRead returns an error that satisfies IsCorrupt if err, the result of reading data that must exist in the
// named file, is evidence of corruption. Otherwise it returns err.
func classifyRead(name string, err error) error {
	missing := errors.Is(err, io.EOF) || errors.Is(err, fs.ErrNotExist)
	if missing || disk.IsCorrupt(err) || errors.Is(err, ErrCorrupt) {
		return fmt.Errorf("%w: %w", corrupt("%s is corrupt", name), err)
	}
	return err
}

// expectedFile describes what the snapshot or a segment must contain.
type expectedFile struct {
	name       string
	removals   uint64 // Journal.removals when this value was created
	generation uint64
	last       protocol.Seq // last record included in the file

	// The remaining fields are set only for a segment.
	header     segmentHeader
	size, end  int64
	sealed     bool // no batch will be appended, so only zeros may follow end
	boundaries []protocol.Boundary
}

// expectedFiles describes all files that the next Open would read. It takes writeLock to wait for any truncation or
// generation switch in progress.
func (j *Journal) expectedFiles() (files []expectedFile) {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	j.mu.RLock()
	defer j.mu.RUnlock()
	if j.snapshot.Seq > 0 {
		files = append(files, expectedFile{
			name: snapshotName, removals: j.removals, generation: j.generation, last: j.snapshot.Seq,
		})
	}
	segments := j.segments
	if s := j.preparer.ready(); s != nil {
		segments = append(slices.Clip(segments), s)
	}
	for i, s := range segments {
		files = append(files, expectedFile{
			name: s.header.fileName(), removals: j.removals, last: s.last,
			header: s.header, size: s.size, end: s.end, sealed: i < len(j.segments)-1, boundaries: j.boundaries,
		})
	}
	return files
}

// Verify reads the snapshot and all segments from the device at a limited rate, and checks them against the state
// in memory. If a file is corrupt, the error satisfies IsCorrupt. Verify writes nothing, and may run concurrently
// with all other calls except Close.
func (j *Journal) Verify(ctx context.Context) error {
	for _, f := range j.expectedFiles() {
		err := j.dir.verifyFile(ctx, f)
		if IsCorrupt(err) {
			err = j.reverify(ctx, f.name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// reverify verifies the named file until a read does not overlap a removal. It returns nil if the file is no
// longer part of the journal.
func (j *Journal) reverify(ctx context.Context, name string) error {
	var previous expectedFile
	var err error
	for ctx.Err() == nil {
		files := j.expectedFiles()
		i := slices.IndexFunc(files, func(f expectedFile) bool { return f.name == name })
		if i < 0 {
			return nil
		}
		if err != nil && files[i].removals == previous.removals && files[i].header == previous.header {
			return err
		}
		previous = files[i]
		err = j.dir.verifyFile(ctx, previous)
		if !IsCorrupt(err) {
			return err
		}
	}
	return ctx.Err()
}

func (d directory) verifyFile(ctx context.Context, f expectedFile) error {
	r, err := disk.OpenUncached(ctx, d.FS, "journal scrub", d.path(f.name))
	if err != nil {
		return classifyRead(f.name, err)
	}
	defer func() { _ = r.Close() }() // read-only
	if f.name == snapshotName {
		return classifyRead(f.name, f.checkSnapshot(r))
	}
	return classifyRead(f.name, f.checkSegment(r))
}

// checkSnapshot verifies the snapshot file. It accepts a later position than expected, because WriteSnapshot may have
// replaced the file.
func (f expectedFile) checkSnapshot(r io.Reader) error {
	dec := &decoder{r: r}
	if err := dec.readHeader(); err != nil {
		return err
	}
	if _, err := io.Copy(io.Discard, dec); err != nil {
		return err
	}
	if dec.generation != f.generation || dec.meta.Position.Seq < f.last {
		return corrupt("snapshot is stale: it ends at record %d instead of %d", dec.meta.Position.Seq, f.last)
	}
	return nil
}

// checkSegment verifies a segment file, including its unused tail, where a bad sector would fail the next Open.
func (f expectedFile) checkSegment(r io.Reader) error {
	b := make([]byte, f.size)
	n, err := io.ReadFull(r, b)
	if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
		return err
	}
	if int64(n) < f.end {
		return corrupt("%s is truncated: it has %d bytes instead of %d", f.name, n, f.size)
	}
	if !slices.Equal(b[:segmentHeaderSize], f.header.encode()) {
		return corrupt("header of %s is corrupt", f.name)
	}
	// Setting the snapshot position makes history check each record's epoch against the boundaries.
	h := history{mapID: f.header.mapID, boundaries: f.boundaries, snapshot: protocol.Position{Seq: f.last}}
	content := parseSegment(b[:f.end], f.header.seed(), &h)
	if content.end != f.end || h.last.Seq != f.last || (f.sealed && !isZero(b[f.end:])) {
		return corrupt("%s is corrupt at or after byte %d", f.name, content.end)
	}
	return nil
}

// Rotate starts a new segment and returns the last seq before it. Once a snapshot includes that seq, Trim can delete
// every segment that existed before the call. An error leaves the journal usable.
//
// The preallocated segment is discarded because it may be corrupt too. Its replacement is small, so that writes block
// only briefly.
func (j *Journal) Rotate() (protocol.Seq, error) {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return 0, err
	}
	defer func() { j.preparer.start(j.active(), 0) }()
	if err := j.preparer.dropNext(); err != nil {
		return 0, fmt.Errorf("remove preallocated segment: %w", err)
	}
	s, err := j.dir.createSegment("journal prepare", j.generation, j.active().header.index+1,
		j.opts.firstSegmentSize(), j.stop)
	if err != nil {
		return 0, fmt.Errorf("start a new segment: %w", err)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.segments = append(j.segments, s)
	return j.last.Seq, nil
}
