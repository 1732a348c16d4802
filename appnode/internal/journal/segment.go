package journal

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// stride is the distance in bytes between two entries of a segment's index. It is
// larger only within longer batches.
const stride = 16 << 10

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

func segmentName(generation, index uint64) string {
	return fmt.Sprintf("segment-%08x-%08x", generation, index)
}

// parseSegmentName is the inverse of segmentName.
func parseSegmentName(name string) (generation, index uint64, ok bool) {
	n, err := fmt.Sscanf(name, "segment-%08x-%08x", &generation, &index)
	return generation, index, err == nil && n == 2 && segmentName(generation, index) == name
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

// zeroPiece is how many zeros are written at once. Linux caches a file in units as large as its
// writes were, and each later write and sync of a batch goes through the whole unit.
const zeroPiece = 16 << 10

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
