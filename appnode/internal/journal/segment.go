package journal

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// stride is the distance in bytes between two entries of a segment's index. It is
// larger only within longer batches.
const stride = 16 << 10

// zeroPiece is how many zeros are written at once. Linux caches a file in units as large as its
// writes were, and each later write and sync of a batch goes through the whole unit.
const zeroPiece = 16 << 10

// fullPause is how long to wait after a full disk before the next attempt. Each attempt
// fills the disk completely for a moment, which disturbs other processes.
const fullPause = time.Second

// segment is an open segment file. The journal's mu guards first, last, end and index.
// A batch after end is not durable yet.
type segment struct {
	header segmentHeader
	file   disk.File
	seed   uint32
	size   int64        // of the file, in bytes
	first  protocol.Seq // 0: no records
	last   protocol.Seq
	end    int64 // where the next batch begins
	index  []entry
}

// entry is the place of a batch.
type entry struct {
	first protocol.Seq
	at    int64
}

type batch struct {
	mark mark
	at   int64
}

func segmentName(generation, index uint64) string {
	return fmt.Sprintf("segment-%08x-%08x", generation, index)
}

// parseSegmentName is the inverse of segmentName.
func parseSegmentName(name string) (generation, index uint64, ok bool) {
	n, err := fmt.Sscanf(name, "segment-%08x-%08x", &generation, &index)
	return generation, index, err == nil && n == 2 && segmentName(generation, index) == name
}

// makeSegment creates a segment file. It fills the file with zeros, so that later syncs
// have no metadata to write, and makes its name durable. Closing halt stops it early.
func (o *Options) makeSegment(op string, generation, index uint64, size int64, halt <-chan struct{}) (*segment, error) {
	h := segmentHeader{mapID: o.Map, generation: generation, index: index}
	// The error is always nil.
	_, _ = rand.Read(h.salt[:])
	name := filepath.Join(o.Dir, segmentName(generation, index))
	err := disk.Replace(o.FS, op, name, func(w io.Writer) error {
		if _, err := w.Write(h.encode()); err != nil {
			return err
		}
		return writeZeros(w, size-segmentHeaderSize, halt)
	})
	if err != nil {
		return nil, err
	}
	return o.openSegment(h, size)
}

func writeZeros(w io.Writer, n int64, halt <-chan struct{}) error {
	zeros := make([]byte, min(n, zeroPiece))
	for n > 0 {
		select {
		case <-halt:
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

// makeSmall creates a segment with room only for epoch-start records, using the disk's
// reserve.
func (o *Options) makeSmall(op string, generation, index uint64) (s *segment, err error) {
	err = o.Reserve.Do(func() error {
		s, err = o.makeSegment(op, generation, index, segmentHeaderSize+MarkSize+o.startRoom(), nil)
		return err
	})
	return s, err
}

func (o *Options) openSegment(h segmentHeader, size int64) (*segment, error) {
	name := filepath.Join(o.Dir, segmentName(h.generation, h.index))
	f, err := o.FS.OpenFile("journal segment", name, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("open segment: %w", err)
	}
	return &segment{header: h, file: f, seed: h.seed(), size: size, end: segmentHeaderSize}, nil
}

// room returns how many bytes of records fit into another batch.
func (s *segment) room() int64 { return s.size - s.end - MarkSize }

// note adds a durable batch to the segment's state in memory.
func (s *segment) note(m mark, at int64) {
	if s.first == 0 {
		s.first = m.first
	}
	s.last = m.first + protocol.Seq(m.count) - 1
	s.end = at + MarkSize + int64(m.length)
	if n := len(s.index); n == 0 || at-s.index[n-1].at >= stride {
		s.index = append(s.index, entry{m.first, at})
	}
}

// seek returns the offset of a batch at or before the one that contains seq.
func (s *segment) seek(seq protocol.Seq) int64 {
	i, found := slices.BinarySearchFunc(s.index, seq, func(e entry, seq protocol.Seq) int {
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

// takeBack overwrites n bytes after the records with zeros, durably. Otherwise the next
// opening could find parts of a refused batch. After an error the segment is unusable.
func (s *segment) takeBack(n int, reserve *disk.Reserve) error {
	if _, err := s.file.WriteAt(make([]byte, n), s.end); disk.IsFull(err) {
		return s.hollow(reserve)
	} else if err != nil {
		return fmt.Errorf("take records back: %w", err)
	}
	return s.settle()
}

// hollow frees the room after the records, durably. The file then has a hole there,
// which reads as zeros. After an error the segment is unusable.
func (s *segment) hollow(reserve *disk.Reserve) error {
	if err := reserve.Do(func() error { return hollow(s.file, s.end, s.size) }); err != nil {
		return fmt.Errorf("free the end of the segment: %w", err)
	}
	return s.settle()
}

// settle syncs a segment before the next one is written to, so that only zeros follow
// its records.
func (s *segment) settle() error {
	if err := s.file.Datasync("journal sync"); err != nil {
		return fmt.Errorf("sync the end of the segment: %w: %w", ErrAtRisk, err)
	}
	return nil
}

// hollow replaces everything from offset at on by a hole. The file keeps its size.
func hollow(f disk.File, at, size int64) error {
	if err := f.Truncate(at); err != nil {
		return err
	}
	return f.Truncate(size)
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

func closeAll(segments []*segment) error {
	var errs []error
	for _, s := range segments {
		errs = append(errs, s.file.Close())
	}
	return errors.Join(errs...)
}

// preparer creates the next segment before it is needed, so that no write waits for a new file. Only
// the holder of the journal's turn uses it.
type preparer struct {
	o       *Options
	stop    <-chan struct{} // ends a preparation early
	running sync.WaitGroup
	next    *preparation
}

// preparation is the creation of the next segment in the background. Its fields, except
// done, may be read after done is closed.
type preparation struct {
	done    chan struct{}
	segment *segment
	err     error
	ended   time.Time
}

// ready returns the finished preparation of a segment that already exists.
func ready(s *segment) *preparation {
	p := &preparation{done: make(chan struct{}), segment: s}
	close(p.done)
	return p
}

// prepare begins to create the segment after last, with room for at least n bytes of
// records.
func (r *preparer) prepare(last *segment, n int64) {
	p := &preparation{done: make(chan struct{})}
	r.next = p
	size := max(min(4*last.size, r.o.SegmentBytes), segmentHeaderSize+MarkSize+n)
	index := last.header.index + 1
	r.running.Go(func() {
		defer close(p.done)
		// First restore the reserve for necessary writes. It is more important than
		// room for more records of clients.
		if p.err = r.o.Reserve.Fill(); p.err == nil {
			p.segment, p.err = r.o.makeSegment("journal prepare", last.header.generation, index, size, r.stop)
		}
		p.ended = time.Now()
	})
}

// needNext waits until the next segment exists and has room for a batch of n bytes. If
// its creation in the background failed, it is tried again, and only the new result
// counts.
func (r *preparer) needNext(last *segment, n int64) error {
	if r.next != nil {
		<-r.next.done
		switch p := r.next; {
		case p.err == nil && p.segment.size-segmentHeaderSize-MarkSize >= n:
			return nil
		case disk.IsFull(p.err) && time.Since(p.ended) < fullPause:
			return p.err
		}
		if err := r.dropNext(); err != nil {
			return err
		}
	}
	r.prepare(last, n)
	<-r.next.done
	return r.next.err
}

// needSmall creates a small segment for epoch-start records if a full disk has no room
// for a normal one.
func (r *preparer) needSmall(last *segment) error {
	if err := r.dropNext(); err != nil {
		return err
	}
	s, err := r.o.makeSmall("journal prepare", last.header.generation, last.header.index+1)
	if err != nil {
		return err
	}
	r.next = ready(s)
	return nil
}

// dropNext stops the creation of the next segment and removes its file.
func (r *preparer) dropNext() error {
	p := r.next
	if p == nil {
		return nil
	}
	<-p.done
	r.next = nil
	if p.segment == nil {
		return nil
	}
	h := p.segment.header
	return errors.Join(p.close(), r.o.FS.Remove("journal prepare", filepath.Join(r.o.Dir, segmentName(h.generation, h.index))))
}

// close waits for the preparation, and closes its file.
func (r *preparer) close() error {
	r.running.Wait()
	p := r.next
	r.next = nil
	return p.close()
}

func (p *preparation) close() error {
	if p == nil || p.segment == nil {
		return nil
	}
	return p.segment.file.Close()
}
