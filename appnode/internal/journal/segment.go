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

// indexStride is the least distance in bytes between two entries of a segment's index. Entries point to the starts
// of batches, so long batches make the distance larger.
const indexStride = 16 << 10

// zeroWriteBytes is how many zeros are written at once into a new segment. Linux caches a file in units as large as
// the writes that filled it. Each later write and sync of a batch goes through a whole unit, so large units make
// every batch slower.
const zeroWriteBytes = 16 << 10

// fullRetryDelay is how long a full disk is not tried again. Each attempt fills the disk completely for a moment,
// which disturbs other processes.
const fullRetryDelay = time.Second

// segment is an open segment file:
//
//	header | mark, records | mark, records | ... | zeros
//	                                               ^ end ^ size
//
// The obvious log appends to a growing file. Then every sync must also write the file's new size, which costs a
// commit of the file system's own journal. Space from fallocate has a similar cost at its first write. So a segment
// is filled with real zeros before its first use, and batches overwrite them. A sync then writes only data, and on
// most file systems a full disk cannot refuse the write.
//
// The price is that the file's size does not say where the records end. Instead, only zeros follow the last batch,
// and recovery reports any other byte there as a torn write or as damage. That is why removed bytes are turned into
// zeros again, and why an old segment file is never reused. See "Files" and "Why not simpler" in DESIGN.md.
//
// header, file, seed and size never change. The other fields describe the durable batches. They change only under
// both writeLock and mu of the Journal, so either lock is enough to read them. Only the holder of writeLock writes
// to the file, while readers may read below end.
type segment struct {
	header segmentHeader
	file   disk.File
	seed   uint32 // for the checksums of marks; see segmentHeader.seed
	size   int64  // of the file, in bytes

	first protocol.Seq // of the first record; 0 if there is none
	last  protocol.Seq // of the last record; 0 if there is none
	end   int64        // the offset at which the next batch begins
	index []indexEntry // some of the batches, in order; see indexStride
}

// indexEntry gives the first seq of a batch, and the offset of its mark.
type indexEntry struct {
	first protocol.Seq
	at    int64
}

// batch is a batch in a segment: its mark, and the offset of that mark.
type batch struct {
	header batchHeader
	at     int64
}

// segmentName returns the file name of a segment. The names sort by generation, then by index.
func segmentName(generation, index uint64) string {
	return fmt.Sprintf("segment-%08x-%08x", generation, index)
}

// parseSegmentName is the inverse of segmentName.
func parseSegmentName(name string) (generation, index uint64, ok bool) {
	n, err := fmt.Sscanf(name, "segment-%08x-%08x", &generation, &index)
	return generation, index, err == nil && n == 2 && segmentName(generation, index) == name
}

// createSegment creates and opens a segment file of size bytes, filled with zeros. The file gets its name only when
// it is complete and durable, so a crash leaves no partial segment. If stop is closed meanwhile, the error wraps
// ErrClosed.
func (d directory) createSegment(
	op string, generation, index uint64, size int64, stop <-chan struct{},
) (*segment, error) {
	h := segmentHeader{mapID: d.Map, generation: generation, index: index}
	_, _ = rand.Read(h.salt[:]) // its error is always nil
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
		part := min(n, int64(len(zeros)))
		if _, err := w.Write(zeros[:part]); err != nil {
			return err
		}
		n -= part
	}
	return nil
}

// createSmallSegment creates a segment with space only for epoch-start records. It may use the disk's reserve.
func (d directory) createSmallSegment(op string, generation, index uint64) (s *segment, err error) {
	err = d.Reserve.Do(func() error {
		s, err = d.createSegment(op, generation, index, segmentHeaderSize+BatchHeaderSize+d.epochStartBytes(), nil)
		return err
	})
	return s, err
}

// openSegment opens an existing segment file. The result describes no batches yet; see addBatch.
func (d directory) openSegment(h segmentHeader, size int64) (*segment, error) {
	name := d.path(h.fileName())
	f, err := d.FS.OpenFile("journal segment", name, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("open segment: %w", err)
	}
	return &segment{header: h, file: f, seed: h.seed(), size: size, end: segmentHeaderSize}, nil
}

// free returns how many bytes of records fit into one more batch. It is negative if not even a mark fits.
func (s *segment) free() int64 { return s.size - s.end - BatchHeaderSize }

// addBatch adds the durable batch at offset at to the segment's state in memory.
func (s *segment) addBatch(m batchHeader, at int64) {
	if s.first == 0 {
		s.first = m.first
	}
	s.last = m.first + protocol.Seq(m.count) - 1
	s.end = at + BatchHeaderSize + int64(m.length)
	if n := len(s.index); n == 0 || at-s.index[n-1].at >= indexStride {
		s.index = append(s.index, indexEntry{m.first, at})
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
	return s.index[i].at
}

// eraseBatch durably overwrites the n bytes of a refused batch at s.end with zeros. Otherwise the next Open could
// find the batch. After an error the segment is unusable.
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

// releaseTail durably gives the space after s.end back to the file system. The file then has a hole there, which
// reads as zeros. After an error the segment is unusable.
func (s *segment) releaseTail(reserve *disk.Reserve) error {
	if err := reserve.Do(func() error { return punchHole(s.file, s.end, s.size) }); err != nil {
		return fmt.Errorf("deallocate segment tail: %w", err)
	}
	return s.syncTail()
}

// syncTail makes the zeros after s.end durable. That cannot be left to the sync of the next batch, which may go to
// another segment.
func (s *segment) syncTail() error {
	if err := s.file.Datasync("journal sync"); err != nil {
		return fmt.Errorf("sync segment tail: %w: %w", ErrAtRisk, err)
	}
	return nil
}

// punchHole replaces everything from offset at on by a hole. Afterwards the file has size bytes again.
func punchHole(f disk.File, at, size int64) error {
	if err := f.Truncate(at); err != nil {
		return err
	}
	return f.Truncate(size)
}

// removeSegments closes the segments and removes their files, in the given order.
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

// preparer creates the next segment in the background. Filling 16 MiB with zeros takes much longer than a batch,
// and a write should not wait for it.
//
// The Journal's writeLock guards the preparer. At most one goroutine runs at a time. It takes no lock of the
// Journal and writes only to its own preparation, so the holder of writeLock can wait for it.
type preparer struct {
	dir     directory
	stop    <-chan struct{} // closing it ends a preparation early
	running sync.WaitGroup
	next    *preparation // running or finished; nil if there is none
}

// preparation is one attempt to create the next segment. Its other fields may be read after done is closed.
type preparation struct {
	done       chan struct{}
	segment    *segment
	err        error
	finishedAt time.Time
}

// finishedPreparation returns a finished preparation for a segment that exists.
func finishedPreparation(s *segment) *preparation {
	p := &preparation{done: make(chan struct{}), segment: s}
	close(p.done)
	return p
}

// start begins to create the segment after last, with space for at least n bytes of records.
func (p *preparer) start(last *segment, n int64) {
	next := &preparation{done: make(chan struct{})}
	p.next = next
	size := max(min(4*last.size, p.dir.SegmentBytes), segmentHeaderSize+BatchHeaderSize+n)
	generation, index := last.header.generation, last.header.index+1
	p.running.Go(func() {
		defer close(next.done)
		// The reserve is filled first: necessary writes matter more than space for clients' records.
		next.err = p.dir.Reserve.Fill()
		if next.err == nil {
			next.segment, next.err = p.dir.createSegment("journal prepare", generation, index, size, p.stop)
		}
		next.finishedAt = time.Now()
	})
}

// awaitNext waits until the segment after last exists and has space for n bytes of records. A prepared segment that
// is too small is replaced. A failed preparation is repeated, since its error may be old. But a full disk is not
// tried again within fullRetryDelay.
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

// ready returns the prepared segment, or nil if there is none yet. It does not wait.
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

// createSmallNext makes the next segment a small one, for epoch-start records. It is the fallback if the disk has
// no space for a normal segment.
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

// dropNext waits for the preparation, if there is one, and removes its segment.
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
	name := p.dir.path(next.segment.header.fileName())
	return errors.Join(next.close(), p.dir.FS.Remove("journal prepare", name))
}

// close waits for the preparation and closes its file. The file stays on disk for the next Open.
func (p *preparer) close() error {
	p.running.Wait()
	next := p.next
	p.next = nil
	return next.close()
}

// close closes the prepared segment, if there is one. p may be nil.
func (p *preparation) close() error {
	if p == nil || p.segment == nil {
		return nil
	}
	return p.segment.file.Close()
}
