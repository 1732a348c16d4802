package journal

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// indexStride is the minimum distance in bytes between entries in a segment's sparse index. Entries point to batch
// starts, so large batches increase the distance.
const indexStride = 16 << 10

// zeroWriteBytes is the write size for zero-filling a new segment. Linux caches a file in units (folios) as large as
// the writes that filled it, and each later batch write and sync processes an entire unit, so larger writes would slow
// down every batch.
const zeroWriteBytes = 16 << 10

// fullRetryDelay is the backoff after a disk-full error. Each attempt briefly fills the disk completely, which disrupts
// other processes.
const fullRetryDelay = time.Second

// segment is an open segment file:
//
//	header | batch | batch | ... | zeros
//	                             ^ end   ^ size
//
// Appending to a growing file would make every sync persist the new size too, which costs a file system journal commit.
// Space from fallocate incurs a similar cost on first write. Segments are therefore filled with actual zeros before
// use, and batches overwrite them in place. A sync then writes only data, and on most file systems the write cannot
// fail with ENOSPC.
//
// The drawback is that the file size does not mark the end of the records. Instead, only zeros may follow the last
// batch, and recovery treats any other byte as a torn write or corruption. This is why truncated bytes are zeroed and
// segment files are never recycled. See "Files" and "Rejected alternatives" in DESIGN.md.
//
// header, file, seed and size are immutable. The other fields describe the durable batches; modifying them requires
// both the Journal's writeLock and mu, so either suffices for reading. Only the holder of writeLock writes to the file,
// while readers may read below end.
type segment struct {
	header segmentHeader
	file   disk.File
	seed   uint32 // batch header checksum seed; see segmentHeader.seed
	size   int64  // file size in bytes

	first protocol.Seq // seq of the first record; 0 if none
	last  protocol.Seq // seq of the last record; 0 if none
	end   int64        // offset of the next batch
	index []indexEntry // sparse, ordered index of batches; see indexStride
}

// indexEntry maps a batch's first seq to its offset.
type indexEntry struct {
	first  protocol.Seq
	offset int64
}

// batch is a batch header and its offset in a segment.
type batch struct {
	header batchHeader
	offset int64
}

// segmentName returns a segment's file name. Names sort by generation, then by index.
func segmentName(generation, index uint64) string {
	return fmt.Sprintf("segment-%08x-%08x", generation, index)
}

// parseSegmentName is the inverse of segmentName.
func parseSegmentName(name string) (generation, index uint64, ok bool) {
	n, err := fmt.Sscanf(name, "segment-%08x-%08x", &generation, &index)
	return generation, index, err == nil && n == 2 && segmentName(generation, index) == name
}

// createSegment creates and opens a zero-filled segment file of size bytes. The file is renamed into place only once it
// is complete and durable, so a crash cannot leave a partial segment. If stop is closed first, the error wraps
// ErrClosed.
func (d directory) createSegment(
	op string, generation, index uint64, size int64, stop <-chan struct{},
) (*segment, error) {
	h := segmentHeader{mapID: d.Map, generation: generation, index: index}
	_, _ = rand.Read(h.salt[:]) // never fails
	name := d.path(h.fileName())
	err := disk.Replace(d.FS, op, name, func(w io.Writer) error {
		if _, err := w.Write(h.encode()); err != nil {
			return err
		}
		return writeZeros(w, size-segmentHeaderSize, stop)
	})
	if err != nil {
		return nil, err
	}
	return d.openSegment(h, size)
}

// writeZeros writes n zeros to w. It returns ErrClosed as soon as stop is closed.
func writeZeros(w io.Writer, n int64, stop <-chan struct{}) error {
	zeros := make([]byte, min(n, zeroWriteBytes))
	for n > 0 {
		select {
		case <-stop:
			return ErrClosed
		default:
		}
		chunk := min(n, int64(len(zeros)))
		if _, err := w.Write(zeros[:chunk]); err != nil {
			return err
		}
		n -= chunk
	}
	return nil
}

// createSmallSegment creates a segment just large enough for epoch-start records, using the disk reserve if necessary.
func (d directory) createSmallSegment(op string, generation, index uint64) (s *segment, err error) {
	err = d.Reserve.Do(func() error {
		s, err = d.createSegment(op, generation, index, segmentHeaderSize+BatchHeaderSize+d.epochStartBytes(), nil)
		return err
	})
	return s, err
}

// openSegment opens an existing segment file. The caller registers its batches with addBatch.
func (d directory) openSegment(h segmentHeader, size int64) (*segment, error) {
	name := d.path(h.fileName())
	f, err := d.FS.OpenFile("journal segment", name, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("open segment: %w", err)
	}
	return &segment{header: h, file: f, seed: h.seed(), size: size, end: segmentHeaderSize}, nil
}

// free returns the number of record bytes that fit in one more batch. It is negative if not even a batch header fits.
func (s *segment) free() int64 { return s.size - s.end - BatchHeaderSize }

// addBatch adds the durable batch at offset to the segment's in-memory state.
func (s *segment) addBatch(hdr batchHeader, offset int64) {
	if s.first == 0 {
		s.first = hdr.first
	}
	s.last = hdr.first + protocol.Seq(hdr.count) - 1
	s.end = offset + BatchHeaderSize + int64(hdr.length)
	if n := len(s.index); n == 0 || offset-s.index[n-1].offset >= indexStride {
		s.index = append(s.index, indexEntry{hdr.first, offset})
	}
}

// seek returns the offset of a batch at or before the one that contains seq.
func (s *segment) seek(seq protocol.Seq) int64 {
	i, found := slices.BinarySearchFunc(s.index, seq, func(e indexEntry, seq protocol.Seq) int {
		return cmp.Compare(e.first, seq)
	})
	if !found {
		i--
	}
	if i < 0 {
		return segmentHeaderSize
	}
	return s.index[i].offset
}

// eraseBatch durably zeroes the n bytes of a rejected batch at s.end, so that the next Open cannot recover it. On
// error, the segment is unusable.
func (s *segment) eraseBatch(n int, reserve *disk.Reserve) error {
	_, err := s.file.WriteAt(make([]byte, n), s.end)
	if disk.IsFull(err) {
		return s.releaseTail(reserve)
	}
	if err != nil {
		return fmt.Errorf("roll back batch: %w", err)
	}
	return s.syncTail()
}

// releaseTail durably deallocates the space after s.end, leaving a hole that reads as zeros. On error, the segment is
// unusable.
func (s *segment) releaseTail(reserve *disk.Reserve) error {
	if err := reserve.Do(func() error { return punchHole(s.file, s.end, s.size) }); err != nil {
		return fmt.Errorf("deallocate segment tail: %w", err)
	}
	return s.syncTail()
}

// syncTail makes the zeros after s.end durable. It cannot rely on the next batch's sync, because that batch may go to
// another segment.
func (s *segment) syncTail() error {
	if err := s.file.Datasync("journal sync"); err != nil {
		return fmt.Errorf("sync segment tail: %w: %w", ErrSyncFailed, err)
	}
	return nil
}

// punchHole deallocates f from offset onward, then restores its length to size.
func punchHole(f disk.File, offset, size int64) error {
	if err := f.Truncate(offset); err != nil {
		return err
	}
	return f.Truncate(size)
}

// removeSegments closes the segments and removes their files in order.
func (d directory) removeSegments(op string, old []*segment) error {
	errs := []error{closeSegments(old)}
	var names []string
	for _, s := range old {
		names = append(names, s.header.fileName())
	}
	return errors.Join(append(errs, d.removeFiles(op, names))...)
}

func closeSegments(segments []*segment) error {
	var errs []error
	for _, s := range segments {
		errs = append(errs, s.file.Close())
	}
	return errors.Join(errs...)
}

// preparer preallocates the next segment in the background, because zero-filling 16 MiB takes much longer than writing
// a batch.
//
// It is guarded by the Journal's writeLock and runs at most one goroutine at a time. That goroutine takes no Journal
// locks and writes only to its own preparation, so the holder of writeLock can safely wait for it.
type preparer struct {
	dir  directory
	stop <-chan struct{} // closed to abort a preparation
	wg   sync.WaitGroup
	next *preparation // in progress or finished; nil if none
}

// preparation is one attempt to preallocate the next segment. Its other fields may be read once done is closed.
type preparation struct {
	done       chan struct{}
	segment    *segment
	err        error
	finishedAt time.Time
}

// finishedPreparation returns a completed preparation for an existing segment.
func finishedPreparation(s *segment) *preparation {
	p := &preparation{done: make(chan struct{}), segment: s}
	close(p.done)
	return p
}

// start asynchronously creates the segment after last, with space for at least n bytes of records.
func (p *preparer) start(last *segment, n int64) {
	next := &preparation{done: make(chan struct{})}
	p.next = next
	size := max(min(4*last.size, p.dir.SegmentBytes), segmentHeaderSize+BatchHeaderSize+n)
	generation, index := last.header.generation, last.header.index+1
	p.wg.Go(func() {
		defer close(next.done)
		next.segment, next.err = p.create(generation, index, size)
		next.finishedAt = time.Now()
	})
}

// create creates a segment unless the reserve needs the space, because essential writes take priority over client
// records.
func (p *preparer) create(generation, index uint64, size int64) (*segment, error) {
	if err := p.dir.Reserve.Fill(); err != nil {
		return nil, err
	}
	s, err := p.dir.createSegment("journal prepare", generation, index, size, p.stop)
	if err != nil {
		return nil, err
	}

	// The segment may have taken space that a concurrent essential write freed from the reserve.
	fillErr := p.dir.Reserve.Fill()
	if !disk.IsFull(fillErr) {
		return s, nil
	}
	if err := p.remove(s); err != nil {
		return nil, err
	}
	_ = p.dir.Reserve.Fill() // If this fails, the next preparation reports it.
	return nil, fillErr
}

// remove closes and deletes an unused segment.
func (p *preparer) remove(s *segment) error {
	return errors.Join(s.file.Close(), p.dir.FS.Remove("journal prepare", p.dir.path(s.header.fileName())))
}

// awaitNext waits until the segment after last exists and has space for n bytes of records, replacing a preallocated
// segment that is too small. It retries a failed preparation, whose error may be stale, except within fullRetryDelay of
// a disk-full error.
func (p *preparer) awaitNext(last *segment, n int64) error {
	if p.next != nil {
		next := p.next
		<-next.done
		switch {
		case next.err == nil && next.segment.size-segmentHeaderSize-BatchHeaderSize >= n:
			return nil
		case disk.IsFull(next.err) && time.Since(next.finishedAt) < fullRetryDelay:
			return next.err
		}
		if err := p.dropNext(); err != nil {
			return err
		}
	}
	p.start(last, n)
	<-p.next.done
	return p.next.err
}

// ready returns the preallocated segment, or nil if it is not ready. It does not block.
func (p *preparer) ready() *segment {
	if p.next == nil {
		return nil
	}
	select {
	case <-p.next.done:
		return p.next.segment
	default:
		return nil
	}
}

// createSmallNext makes the next segment a small one for epoch-start records. It is the fallback when there is no space
// for a regular segment.
func (p *preparer) createSmallNext(last *segment) error {
	if err := p.dropNext(); err != nil {
		return err
	}
	s, err := p.dir.createSmallSegment("journal prepare", last.header.generation, last.header.index+1)
	if err != nil {
		return err
	}
	p.next = finishedPreparation(s)
	return nil
}

// dropNext waits for the current preparation, if any, and removes its segment.
func (p *preparer) dropNext() error {
	next := p.next
	if next == nil {
		return nil
	}
	<-next.done
	p.next = nil
	if next.segment == nil {
		return nil
	}
	return p.remove(next.segment)
}

// close waits for the preparation and closes its file, leaving it on disk for the next Open.
func (p *preparer) close() error {
	p.wg.Wait()
	next := p.next
	p.next = nil
	return next.close()
}

// close closes the preallocated segment, if any. p may be nil.
func (p *preparation) close() error {
	if p == nil || p.segment == nil {
		return nil
	}
	return p.segment.file.Close()
}
