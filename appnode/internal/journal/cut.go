package journal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const cutName = "cut"

const asideDir = "aside"

// Cut removes every record above after, durably. It first copies them to a file in the
// directory aside. It refuses to cut below a snapshot. If the disk is full, it changes
// nothing, and the error satisfies disk.IsFull. After any other error the journal may
// be unusable; see Err.
func (j *Journal) Cut(after protocol.Seq) (Aside, error) {
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	if err := j.Err(); err != nil {
		return Aside{}, err
	}
	last := j.Last()
	if after >= last.Seq {
		return Aside{}, nil
	}
	j.mu.RLock()
	floor := max(j.snapshot.Seq, j.writingAt)
	j.mu.RUnlock()
	if after < floor || after+1 < j.First() {
		return Aside{}, fmt.Errorf("the journal cannot be cut after record %d: the snapshot holds those up to %d", after, floor)
	}
	aside, err := j.asideRecords(after+1, last.Seq)
	if err != nil {
		return Aside{}, fmt.Errorf("set records from %d aside: %w", after+1, err)
	}
	noted, err := j.cutAt(after)
	if !noted && disk.IsFull(err) {
		// The caller will repeat the cut, which copies the same records again.
		return Aside{}, errors.Join(err, j.o.FS.Remove("journal aside", aside.File))
	}
	if err != nil {
		return aside, j.fail(fmt.Errorf("cut after record %d: %w", after, err))
	}
	return aside, nil
}

// cutAt writes the file cut, then removes the records from the journal's state in
// memory, and then wipes the files. In this order, no reader is directed to data that
// is being wiped.
func (j *Journal) cutAt(after protocol.Seq) (noted bool, err error) {
	i := slices.IndexFunc(j.segments, func(s *segment) bool { return s.first > 0 && after < s.last })
	s := j.segments[i]
	b, err := s.find(after + 1)
	if err != nil {
		return false, err
	}
	c := cutIntent{generation: j.generation, index: s.header.index, offset: b.at}
	if b.mark.count > 0 {
		c.keep(b.mark, s.seed, b.at)
	}
	if err := j.preparer.dropNext(); err != nil { // also makes room for the file cut
		return false, err
	}
	if err := j.o.note(c); err != nil {
		return false, err
	}
	gone := j.forget(after, i, c.offset)
	if err := errors.Join(j.o.carryOut(c), closeAll(gone)); err != nil {
		return true, err
	}
	j.preparer.prepare(j.current(), 0)
	return true, nil
}

// find returns the batch that contains the record at seq. The returned mark describes
// the part of the batch before the record.
func (s *segment) find(seq protocol.Seq) (batch, error) {
	at := s.seek(seq)
	b := make([]byte, s.end-at)
	if _, err := s.file.ReadAt(b, at); err != nil {
		return batch{}, err
	}
	for from := at; ; {
		m, ok := parseMark(b[at-from:], s.seed, at)
		if !ok {
			return batch{}, fmt.Errorf("%w: no mark at byte %d of the segment", ErrCorrupt, at)
		}
		next := at + MarkSize + int64(m.length)
		if m.first+protocol.Seq(m.count) <= seq {
			at = next
			continue
		}
		kept := mark{first: m.first}
		err := EachRecord(b[at-from+MarkSize:next-from], func(r Record, raw []byte) error {
			if r.Seq < seq {
				kept.count++
				kept.length += uint32(len(raw))
			}
			return nil
		})
		return batch{kept, at}, err
	}
}

// forget removes the records above after from memory. Segment i becomes the last, and
// its records end at byte end. It returns the segments that were removed.
func (j *Journal) forget(after protocol.Seq, i int, end int64) (gone []*segment) {
	j.mu.Lock()
	defer j.mu.Unlock()
	epoch, _ := epochAt(j.boundaries, after)
	gone = j.segments[i+1:]
	j.segments = slices.Clone(j.segments[:i+1])
	j.segments[i].shorten(after, end)
	j.last = protocol.Position{Epoch: epoch, Seq: after}
	j.boundaries = slices.DeleteFunc(slices.Clone(j.boundaries), func(b protocol.Boundary) bool { return b.First > after })
	j.shape++
	return gone
}

// shorten removes the records above after from the segment's state in memory. end is
// where the remaining ones end.
func (s *segment) shorten(after protocol.Seq, end int64) {
	s.end, s.last = end, after
	s.index = slices.DeleteFunc(s.index, func(e entry) bool { return e.first > after })
	if s.first > after {
		s.first, s.last = 0, 0
	}
}

const (
	intentSize  = 72
	intentMagic = "UNDERCUT"
)

// cutIntent is the content of the file cut: the remaining work of a cut that has been
// decided. It can be carried out any number of times with the same result.
type cutIntent struct {
	generation uint64
	index      uint64 // the segment that becomes the last
	offset     int64  // the segment is filled with zeros from here on
	markAt     int64  // where a shortened batch gets its new mark; 0: none
	mark       [MarkSize]byte
}

// keep changes the intent so that the part of the batch described by m stays, at byte
// at.
func (c *cutIntent) keep(m mark, seed uint32, at int64) {
	m.put(c.mark[:], seed, at)
	c.markAt = at
	c.offset = at + MarkSize + int64(m.length)
}

// The layout: magic, format u32, checksum u32, generation u64, index u64, offset u64,
// markAt u64, mark. The checksum is computed with zeros in its own place.
func (c cutIntent) encode() []byte {
	b := make([]byte, intentSize)
	copy(b, intentMagic)
	binary.LittleEndian.PutUint32(b[8:], format)
	binary.LittleEndian.PutUint64(b[16:], c.generation)
	binary.LittleEndian.PutUint64(b[24:], c.index)
	binary.LittleEndian.PutUint64(b[32:], uint64(c.offset))
	binary.LittleEndian.PutUint64(b[40:], uint64(c.markAt))
	copy(b[48:], c.mark[:])
	binary.LittleEndian.PutUint32(b[12:], crc32.Checksum(b, castagnoli))
	return b
}

func parseCutIntent(name string, b []byte) (c cutIntent, err error) {
	if len(b) != intentSize || string(b[:8]) != intentMagic {
		return c, corrupt("%s is not the note of a cut", name)
	}
	sum := binary.LittleEndian.Uint32(b[12:])
	b = append([]byte(nil), b...)
	binary.LittleEndian.PutUint32(b[12:], 0)
	if crc32.Checksum(b, castagnoli) != sum {
		return c, corrupt("%s is damaged", name)
	}
	if v := binary.LittleEndian.Uint32(b[8:]); v != format {
		return c, formatError(name, v)
	}
	c.generation = binary.LittleEndian.Uint64(b[16:])
	c.index = binary.LittleEndian.Uint64(b[24:])
	c.offset = int64(binary.LittleEndian.Uint64(b[32:]))
	c.markAt = int64(binary.LittleEndian.Uint64(b[40:]))
	copy(c.mark[:], b[48:])
	return c, nil
}

// cut writes the file cut and carries it out.
func (o *Options) cut(c cutIntent) error {
	if err := o.note(c); err != nil {
		return err
	}
	return o.carryOut(c)
}

// finishCut finishes a cut that an earlier process had begun.
func (o *Options) finishCut() error {
	b, err := disk.ReadFile(o.FS, "journal open", filepath.Join(o.Dir, cutName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	c, err := parseCutIntent(cutName, b)
	if err != nil {
		return err
	}
	o.Log.Info().Uint64("segment", c.index).Int64("offset", c.offset).Msg("finishing an interrupted cut of the journal")
	return o.carryOut(c)
}

// note writes the file cut durably. From then on the cut will happen, at the latest
// when the journal is opened next. If the error satisfies disk.IsFull, the file was not
// written.
func (o *Options) note(c cutIntent) error {
	err := o.Reserve.Do(func() error {
		return disk.WriteFile(o.FS, "journal cut", filepath.Join(o.Dir, cutName), c.encode())
	})
	if disk.IsFull(err) {
		if there := o.removeAll("journal cut", []string{cutName}); there != nil {
			return fmt.Errorf("take back the note of a cut: %w", there)
		}
	}
	return err
}

func (o *Options) carryOut(c cutIntent) error {
	if err := o.Reserve.Do(func() error { return o.wipe(c) }); err != nil {
		return err
	}
	names, err := o.FS.ReadDir("journal cut", o.Dir)
	if err != nil {
		return err
	}
	var later []string
	for _, n := range slices.Backward(names) {
		if g, i, ok := parseSegmentName(n.Name()); ok && g == c.generation && i > c.index {
			later = append(later, n.Name())
		}
	}
	if err := o.removeAll("journal cut", later); err != nil {
		return err
	}
	// The file must be removed durably before new records are written. Otherwise the
	// next start would cut them off.
	return o.removeAll("journal cut", []string{cutName})
}

// wipe writes the new mark of the shortened batch, and overwrites everything after the
// cut with zeros.
func (o *Options) wipe(c cutIntent) (err error) {
	name := segmentName(c.generation, c.index)
	f, err := o.FS.OpenFile("journal cut", filepath.Join(o.Dir, name), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return corrupt("%s is missing, which was being cut", name)
	}
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return err
	}
	if c.markAt > 0 {
		if _, err := f.WriteAt(c.mark[:], c.markAt); err != nil {
			return err
		}
	}
	if err := wipeFrom(f, c.offset, size); err != nil {
		return err
	}
	return f.Sync("journal cut")
}

func wipeFrom(f disk.File, at, size int64) error {
	b := make([]byte, 64<<10)
	for at < size {
		b = b[:min(int64(len(b)), size-at)]
		if _, err := f.ReadAt(b, at); err != nil {
			return err
		}
		if !isZero(b) {
			clear(b)
			if _, err := f.WriteAt(b, at); disk.IsFull(err) {
				return hollow(f, at, size)
			} else if err != nil {
				return err
			}
		}
		at += int64(len(b))
	}
	return nil
}

// Aside describes data that was copied to the directory aside. The zero value means
// none.
type Aside struct {
	File    string // the file's name in that directory
	Bytes   int64
	Records int // whole records in it; not counted for an incomplete batch
}

// asideRecords copies records to a new file in the directory aside, durably.
func (j *Journal) asideRecords(from, to protocol.Seq) (Aside, error) {
	epoch, _ := j.EpochAt(from - 1)
	after := protocol.Position{Epoch: epoch, Seq: from - 1}
	a := Aside{Records: int(to - from + 1)}
	err := j.o.writeAside(&a, fmt.Sprintf("cut-after-%s", after), j.BytesAfter(from-1), func(w io.Writer) error {
		var buf []byte
		for seq := from; seq <= to; {
			b, last, err := j.Read(seq, buf, 1<<20)
			if err != nil {
				return err
			}
			if _, err := w.Write(b); err != nil {
				return err
			}
			buf, seq = b, last+1
		}
		return nil
	})
	return a, err
}

// writeAside writes a file of about size bytes to the directory aside, under an unused
// name, and stores the name in a. Existing files are never replaced or removed.
func (o *Options) writeAside(a *Aside, name string, size int64, fill func(io.Writer) error) error {
	return o.Reserve.Keep(size, func() error { return o.tryAside(a, name, fill) })
}

func (o *Options) tryAside(a *Aside, name string, fill func(io.Writer) error) error {
	dir := filepath.Join(o.Dir, asideDir)
	if err := disk.MakeDir(o.FS, "journal aside", dir); err != nil {
		return err
	}
	for number := 1; ; number++ {
		a.File = filepath.Join(dir, fmt.Sprintf("%s-%d", name, number))
		_, err := o.FS.Stat("journal aside", a.File)
		if errors.Is(err, fs.ErrNotExist) {
			break
		}
		if err != nil {
			return err
		}
	}
	count := &counter{}
	err := disk.Replace(o.FS, "journal aside", a.File, func(w io.Writer) error {
		count.w = w
		return fill(count)
	})
	a.Bytes = count.n
	return err
}

// counter counts the bytes that pass through it.
type counter struct {
	w io.Writer
	n int64
}

func (c *counter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.n += int64(n)
	return n, err
}
