package journal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

func (o *Options) open() (*Journal, Opened, error) {
	if err := o.Reserve.Do(func() error { return disk.MakeDir(o.FS, "journal open", o.Dir) }); err != nil {
		return nil, Opened{}, err
	}
	// Names that an earlier process created may not be durable yet. Sync them before
	// anything depends on them.
	if err := o.FS.SyncDir("journal open", o.Dir); err != nil {
		return nil, Opened{}, err
	}
	if err := o.finishCut(); err != nil {
		return nil, Opened{}, err
	}
	s, err := scanDir(o)
	if err != nil {
		return nil, Opened{}, err
	}
	opened := Opened{Commit: s.history.commit}
	if s.torn {
		if opened.Torn, s, err = s.repair(); err != nil {
			return nil, Opened{}, err
		}
	}
	j, err := s.journal()
	return j, opened, err
}

// scan is the result of reading a journal's files. It changes nothing on disk.
type scan struct {
	o          *Options
	generation uint64
	snapshot   *Meta
	files      []scanned // the valid segments, oldest first
	leftovers  []string  // names of files that are not valid any more
	history    history
	end        int // index in files of the segment where the records end
	torn       bool
}

type scanned struct {
	header segmentHeader
	name   string
	size   int64
	found  found
}

// scanDir reads the journal's directory. If the files are damaged, the error is a
// *corruption.
func scanDir(o *Options) (*scan, error) {
	s := &scan{o: o, generation: 1}
	meta, generation, err := o.checkSnapshot()
	switch {
	case err == nil:
		s.snapshot, s.generation = &meta, generation
	case !errors.Is(err, ErrNoSnapshot):
		return nil, err
	}
	indexes, err := s.list()
	if err != nil {
		return nil, err
	}
	s.history = history{mapID: o.Map}
	if s.snapshot != nil {
		s.history.known = meta.Position
		s.history.boundaries = meta.Boundaries
		s.history.commit = meta.Position.Seq
	}
	if err := s.walkAll(indexes); err != nil {
		return nil, err
	}
	return s, s.judge()
}

// checkSnapshot reads the whole snapshot and verifies its checksum.
func (o *Options) checkSnapshot() (Meta, uint64, error) {
	f, err := openSnapshotFile(o, "journal open")
	if err != nil {
		return Meta{}, 0, err
	}
	_, err = io.Copy(io.Discard, f)
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return f.meta, f.generation, err
}

// list returns the indexes of the valid segments: those of the snapshot's generation,
// back from the newest one to the first gap. All other files were left over by
// interrupted operations.
func (s *scan) list() (indexes []uint64, err error) {
	names, err := s.o.FS.ReadDir("journal open", s.o.Dir)
	if err != nil {
		return nil, err
	}
	others := false
	for _, n := range names {
		g, i, ok := parseSegmentName(n.Name())
		switch {
		case ok && g == s.generation:
			indexes = append(indexes, i)
		case ok || strings.HasSuffix(n.Name(), disk.TempSuffix):
			others = others || ok
			s.leftovers = append(s.leftovers, n.Name())
		}
	}
	if len(indexes) == 0 && s.o.Existing && s.snapshot == nil {
		return nil, corrupt("its files are gone: it was made here, and no segment is left of it")
	}
	if len(indexes) == 0 && (others || s.snapshot != nil) {
		return nil, corrupt("no segment of generation %d is there, to which the snapshot belongs", s.generation)
	}
	slices.Sort(indexes)
	// If a crash interrupted the removal of old segments, any of them may still exist.
	for i := len(indexes) - 1; i > 0; i-- {
		if indexes[i-1] != indexes[i]-1 {
			for _, old := range indexes[:i] {
				s.leftovers = append(s.leftovers, segmentName(s.generation, old))
			}
			return indexes[i:], nil
		}
	}
	return indexes, nil
}

// walkAll reads the segments in order, up to the end of the records.
func (s *scan) walkAll(indexes []uint64) error {
	ended := false
	for _, index := range indexes {
		f := scanned{name: segmentName(s.generation, index)}
		b, err := disk.ReadFile(s.o.FS, "journal open", filepath.Join(s.o.Dir, f.name))
		if err != nil {
			return err
		}
		if f.header, err = parseSegmentHeader(f.name, b); err != nil {
			return err
		}
		if f.header.generation != s.generation || f.header.index != index {
			return corrupt("%s says that it is %s", f.name, segmentName(f.header.generation, f.header.index))
		}
		if f.header.mapID != s.o.Map {
			return fmt.Errorf("%s belongs to map %d, not to map %d", f.name, f.header.mapID, s.o.Map)
		}
		f.size = int64(len(b))
		before := s.history.last
		f.found = walk(b, f.header.seed(), &s.history)
		if f.found.foreign != nil {
			return fmt.Errorf("%s, after %s: %w", f.name, s.history.last, f.found.foreign)
		}
		if ended && f.found.any() {
			return corrupt("records after %s are damaged, and %s was written later", before, f.name)
		}
		if f.found.later {
			return corrupt("records after %s are damaged, and later ones in %s are not", s.history.last, f.name)
		}
		s.files = append(s.files, f)
		if f.found.any() {
			s.end = len(s.files) - 1
		}
		ended = ended || f.found.tail
	}
	return nil
}

// judge returns a *corruption if the records cannot be trusted.
func (s *scan) judge() error {
	var begin, beyond protocol.Seq
	for _, f := range s.files {
		s.torn = s.torn || f.found.tail
		beyond = max(beyond, f.found.beyond)
		if begin == 0 {
			begin = f.found.first()
		}
	}
	known, last := s.history.known.Seq, s.history.last.Seq
	if begin == 0 {
		last = known
	}
	switch {
	case begin > known+1:
		return corrupt("the journal begins at record %d, and nothing is left of those from %d on", begin, known+1)
	case last < known:
		return corrupt("the journal ends at record %d, and the snapshot shows that %d was committed", last, known)
	case last < beyond:
		return corrupt("the journal ends at record %d, and a later one shows that %d was committed", last, beyond)
	}
	if begin == 0 {
		s.history.last = s.history.known
	}
	return nil
}

// found is the result of reading one segment.
type found struct {
	batches []batch
	end     int64 // after the last whole batch
	// tail means that bytes other than zeros follow the last whole batch.
	tail bool
	// kept, if not zero, describes the valid records of an incomplete batch at end.
	kept mark
	// beyond is the highest commit seq in the records of an incomplete batch.
	beyond protocol.Seq
	// later means that a valid mark follows the place where reading stopped. It was
	// written only after everything before it was synced. So the bad data before it is
	// damage, not an interrupted write.
	later bool
	// foreign is set if reading stopped at a record of another version.
	foreign error
}

// any reports whether the segment has a valid mark.
func (f *found) any() bool { return f.first() > 0 || f.later }

// first returns the first seq of the segment's first batch, 0 if it has none.
func (f *found) first() protocol.Seq {
	if len(f.batches) > 0 {
		return f.batches[0].mark.first
	}
	return f.kept.first
}

// walk reads the batches of a segment as long as they continue h, and updates h.
func walk(b []byte, seed uint32, h *history) found {
	f := found{end: segmentHeaderSize}
	for {
		m, ok := parseMark(b[f.end:], seed, f.end)
		if !ok || !h.expects(m.first) {
			f.tail = !isZero(b[f.end:])
			f.later = hasMark(b, seed, f.end)
			return f
		}
		start := f.end + MarkSize
		stop := min(start+int64(m.length), int64(len(b)))
		kept, whole := h.take(b[start:stop], m)
		if !whole {
			f.tail, f.kept = true, kept
			rest := b[start+int64(kept.length) : stop]
			if _, _, err := ParseRecord(rest); errors.As(err, new(foreignRecord)) {
				f.foreign = err
			}
			f.beyond = commitAfter(rest, h)
			f.later = hasMark(b, seed, f.end+1)
			return f
		}
		f.batches = append(f.batches, batch{m, f.end})
		f.end = stop
	}
}

// hasMark reports whether there is a valid mark at or after offset from.
func hasMark(b []byte, seed uint32, from int64) bool {
	magic := binary.LittleEndian.AppendUint32(nil, markMagic)
	for from < int64(len(b)) {
		i := bytes.Index(b[from:], magic)
		if i < 0 {
			return false
		}
		from += int64(i)
		if _, ok := parseMark(b[from:], seed, from); ok {
			return true
		}
		from++
	}
	return false
}

// commitAfter returns the highest commit seq in the records after a bad one. It finds
// them by the length in the bad record's header. Their seqs must continue, so other
// data cannot pass for them.
func commitAfter(b []byte, h *history) protocol.Seq {
	var commit protocol.Seq
	for seq := h.last.Seq + 1; ; seq++ {
		r, n, err := ParseRecord(b)
		if errors.Is(err, ErrCorrupt) {
			n, err = PeekRecord(b)
		} else if err == nil {
			if r.Map != h.mapID || r.Seq != seq {
				return commit
			}
			commit = max(commit, r.Commit)
		}
		if err != nil || n > len(b) {
			return commit
		}
		b = b[n:]
	}
}

// zeroChunk is compared with the unwritten parts of a segment.
var zeroChunk [4096]byte

func isZero(b []byte) bool {
	for len(b) >= len(zeroChunk) {
		if !bytes.Equal(b[:len(zeroChunk)], zeroChunk[:]) {
			return false
		}
		b = b[len(zeroChunk):]
	}
	return bytes.Equal(b, zeroChunk[:len(b)])
}

// history is what has been learned from the records that were read so far.
type history struct {
	mapID      protocol.MapID
	last       protocol.Position // zero before the first known record
	boundaries []protocol.Boundary
	commit     protocol.Seq // highest commit seq in the records
	// known is the position of the snapshot, followed by its boundaries. Records up to
	// it must agree with them.
	known protocol.Position
}

// expects reports whether a batch that begins at seq can come next.
func (h *history) expects(seq protocol.Seq) bool {
	return h.last == protocol.Position{} || seq == h.last.Seq+1
}

// take adds the records of a batch to h. It returns a mark for the valid ones, and
// whether all are valid.
func (h *history) take(b []byte, m mark) (kept mark, whole bool) {
	if h.last == (protocol.Position{}) {
		h.begin(m.first)
	}
	kept.first = m.first
	for kept.count < m.count {
		r, n, err := ParseRecord(b[kept.length:])
		if err != nil || !h.append(&r) {
			return kept, false
		}
		kept.length += uint32(n)
		kept.count++
	}
	return kept, kept.length == m.length
}

// begin sets h to the state before the first record in the journal.
func (h *history) begin(first protocol.Seq) {
	h.last.Seq = first - 1
	h.last.Epoch, _ = epochAt(h.boundaries, first-1)
}

// append adds one record, if it can come next.
func (h *history) append(r *Record) bool {
	if follows(r, h.mapID, h.last) != nil {
		return false
	}
	if r.Seq <= h.known.Seq {
		if e, _ := epochAt(h.boundaries, r.Seq); e != r.Epoch {
			return false
		}
	} else if r.Epoch > h.lastEpoch() {
		h.boundaries = append(h.boundaries, protocol.Boundary{Epoch: r.Epoch, First: r.Seq})
	}
	h.last = r.Position()
	h.commit = max(h.commit, r.Commit)
	return true
}

func (h *history) lastEpoch() protocol.Epoch {
	if len(h.boundaries) == 0 {
		return 0
	}
	return h.boundaries[len(h.boundaries)-1].Epoch
}

// repair copies an incomplete batch to the directory aside, cuts it off, and scans
// again.
func (s *scan) repair() (Aside, *scan, error) {
	aside, err := s.asideTorn()
	if disk.IsFull(err) {
		// An incomplete batch was never synced, so it was never acknowledged. If it is
		// a damaged one instead, other replicas have its records. So it may be dropped
		// when the disk has no room for the copy: the node must be able to start.
		s.o.Log.Error().Err(err).Stringer("after", s.history.last).Msg("an unfinished batch is dropped, there is no room to set it aside")
		aside, err = Aside{}, nil
	}
	if err != nil {
		return aside, nil, err
	}
	f := s.files[s.end]
	c := cutIntent{generation: s.generation, index: f.header.index, offset: f.found.end}
	if kept := f.found.kept; kept.count > 0 {
		c.keep(kept, f.header.seed(), f.found.end)
	}
	if err := s.o.cut(c); err != nil {
		return aside, nil, err
	}
	again, err := scanDir(s.o)
	if err != nil {
		return aside, nil, err
	}
	if again.torn || again.history.last != s.history.last {
		return aside, nil, fmt.Errorf("%s cannot be repaired: what was written to it is not what it reads", f.name)
	}
	return aside, again, nil
}

// asideTorn copies the data after the last whole batch to a new file in the directory
// aside: from each segment the bytes up to the last one that is not zero.
func (s *scan) asideTorn() (Aside, error) {
	var a Aside
	var tail []byte
	for _, f := range s.files[s.end:] {
		b, err := disk.ReadFile(s.o.FS, "journal open", filepath.Join(s.o.Dir, f.name))
		if err != nil {
			return a, err
		}
		tail = append(tail, trimZeros(b[f.found.end:])...)
	}
	err := s.o.writeAside(&a, fmt.Sprintf("torn-after-%s", s.history.last), int64(len(tail)), func(w io.Writer) error {
		_, err := w.Write(tail)
		return err
	})
	return a, err
}

func trimZeros(b []byte) []byte {
	n := len(b)
	for n > 0 && b[n-1] == 0 {
		n--
	}
	return b[:n]
}

// journal opens the valid files, and removes the others.
func (s *scan) journal() (*Journal, error) {
	j := &Journal{
		o: *s.o, opened: time.Now(),
		turn: make(chan struct{}, 1), snapshots: make(chan struct{}, 1), stop: make(chan struct{}),
		generation: s.generation, last: s.history.last, boundaries: s.history.boundaries,
	}
	j.preparer = preparer{o: &j.o, stop: j.stop}
	if s.snapshot != nil {
		j.snapshot = s.snapshot.Position
	}
	if err := s.openSegments(j); err != nil {
		for _, g := range j.segments {
			err = errors.Join(err, g.file.Close())
		}
		return nil, errors.Join(err, j.preparer.close())
	}
	if j.preparer.next == nil {
		j.preparer.prepare(j.current(), 0)
	}
	return j, nil
}

func (s *scan) openSegments(j *Journal) error {
	for i, f := range s.files {
		if i > s.end+1 {
			s.leftovers = append(s.leftovers, f.name)
			continue
		}
		g, err := j.o.openSegment(f.header, f.size)
		if err != nil {
			return err
		}
		if i > s.end {
			j.preparer.next = ready(g)
			continue
		}
		j.segments = append(j.segments, g)
		for _, b := range f.found.batches {
			g.note(b.mark, b.at)
		}
		if err := g.file.Sync("journal open"); err != nil {
			return fmt.Errorf("sync %s: %w", f.name, err)
		}
	}
	if err := s.o.removeAll("journal open", s.leftovers); err != nil {
		return err
	}
	if len(j.segments) > 0 {
		return nil
	}
	g, err := j.o.makeSegment("journal segment", j.generation, 0, j.o.firstSize(), nil)
	if disk.IsFull(err) {
		g, err = j.o.makeSmall("journal segment", j.generation, 0)
	}
	if err == nil {
		j.segments = append(j.segments, g)
	}
	return err
}
