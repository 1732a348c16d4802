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

// This file implements truncation, which removes records from the end of the journal. A standby truncates records that
// the new primary lacks, and recovery truncates a torn batch.
//
// Segment files have a fixed size and contain batches followed by zeros. Each batch starts with a header that gives its
// length. Truncation therefore takes several file operations: it may shorten a batch and rewrite its header, it zeroes
// the rest of that segment, and it deletes all later segments.
//
// A power loss can persist any subset of these writes. Recovery would then find zeros followed by valid batches and
// report a healthy journal as corrupt. Shrinking the file does not help: it covers neither the batch header nor the
// other segments, and every later sync would have to persist the new file size.
//
// Truncation therefore first logs a truncateIntent in the file "cut":
//
//  1. Copy the records to the quarantine directory for the operator.
//  2. Write the intent file atomically and durably. This is the commit point.
//  3. Remove the records from the in-memory state, so that readers no longer locate them.
//  4. Write and sync the new header and the zeros, and delete the later segments.
//  5. Durably delete the intent file.
//
// The invariant is that while the intent file exists, the records are considered removed and no batch is written. A
// crash before step 2 leaves all records intact. After a later crash, Open replays steps 4 and 5 before reading any
// segment; step 4 is idempotent. Step 5 must be durable before the next batch is written, or the next Open would erase
// that batch. If the disk is full in step 2, Truncate durably removes the intent file and the quarantined copy, and
// truncates nothing. If that fails too, the journal becomes unusable.
//
// Truncate holds writeLock throughout to exclude writers, and takes mu only briefly, to read the state and for step 3.
// Readers do not block: a read that overlaps a truncation sees that Journal.removals has changed and retries. Truncate
// does not take snapshotLock, so it never waits for a snapshot in progress; instead it rejects positions below
// Journal.pendingSnapshot. Truncation during Open needs no locks, because no Journal exists yet.
//
// See "Truncation" and "Rejected alternatives" in DESIGN.md.

// intentName is the name of the file that holds a truncateIntent.
const intentName = "cut"

// quarantineDir is the subdirectory that holds copies of truncated records.
const quarantineDir = "aside"

// Truncate durably removes all records with a seq greater than after. It first copies them to a quarantine file, which
// the result describes. It fails if a snapshot, even one in progress, includes any of the records.
//
// If the disk is too full to start the truncation, the records remain and the error satisfies disk.IsFull. They also
// remain if the error satisfies IsCorrupt. Any other error may leave the journal unusable; see Err.
func (j *Journal) Truncate(after protocol.Seq) (QuarantineFile, error) {
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if err := j.Err(); err != nil {
		return QuarantineFile{}, err
	}
	last := j.Last()
	if after >= last.Seq {
		return QuarantineFile{}, nil
	}
	j.mu.RLock()
	minSeq := max(j.snapshot.Seq, j.pendingSnapshot)
	j.mu.RUnlock()
	if after < minSeq || after+1 < j.First() {
		return QuarantineFile{}, fmt.Errorf("cannot truncate after record %d: snapshot includes records up to %d",
			after, minSeq)
	}
	quarantined, err := j.quarantineRecords(after+1, last.Seq)
	if err != nil {
		return QuarantineFile{}, fmt.Errorf("quarantine records from %d: %w", after+1, err)
	}
	committed, err := j.truncateAt(after)
	if !committed && (disk.IsFull(err) || IsCorrupt(err)) {
		// Remove the copy, because the caller's retry will quarantine the same records again.
		return QuarantineFile{}, errors.Join(err, j.opts.FS.Remove("journal aside", quarantined.File))
	}
	if err != nil {
		return quarantined, j.fail(fmt.Errorf("truncate after record %d: %w", after, err))
	}
	return quarantined, nil
}

// truncateAt performs steps 2 to 5 of a truncation. committed reports whether step 2 succeeded, in which case the
// records are considered removed even if err is non-nil. The caller must hold writeLock.
func (j *Journal) truncateAt(after protocol.Seq) (committed bool, err error) {
	i := slices.IndexFunc(j.segments, func(s *segment) bool { return s.first > 0 && after < s.last })
	s := j.segments[i]
	prefix, err := s.batchPrefixBefore(after + 1)
	if err != nil {
		return false, classifyRead(s.header.fileName(), err)
	}
	intent := truncateIntent{generation: j.generation, index: s.header.index, offset: prefix.offset}
	if prefix.header.count > 0 {
		intent.keepPrefix(prefix.header, s.seed, prefix.offset)
	}
	// The preallocated segment must be deleted like all later segments. Doing so first frees space for the intent.
	if err := j.preparer.dropNext(); err != nil {
		return false, err
	}
	if err := j.dir.writeIntent(intent); err != nil {
		return false, err
	}
	detached := j.detachAfter(after, i, intent.offset)
	if err := errors.Join(j.dir.applyIntent(intent), closeSegments(detached)); err != nil {
		return true, err
	}
	j.preparer.start(j.active(), 0)
	return true, nil
}

// batchPrefixBefore finds the batch containing seq and returns the prefix that precedes that record. The returned
// header's count is 0 if the record is the first in its batch.
func (s *segment) batchPrefixBefore(seq protocol.Seq) (batch, error) {
	base := s.seek(seq) // file offset of b
	b := make([]byte, s.end-base)
	if _, err := s.file.ReadAt(b, base); err != nil {
		return batch{}, err
	}
	for offset := base; ; {
		hdr, ok := parseBatchHeader(b[offset-base:], s.seed, offset)
		if !ok {
			return batch{}, fmt.Errorf("%w: no batch header at segment offset %d", ErrCorrupt, offset)
		}
		next := offset + BatchHeaderSize + int64(hdr.length)
		if hdr.first+protocol.Seq(hdr.count) <= seq {
			offset = next
			continue
		}
		prefix := batchHeader{first: hdr.first}
		err := EachRecord(b[offset-base+BatchHeaderSize:next-base], func(r Record, raw []byte) error {
			if r.Seq < seq {
				prefix.count++
				prefix.length += uint32(len(raw))
			}
			return nil
		})
		return batch{prefix, offset}, err
	}
}

// detachAfter removes the records beyond after from the in-memory state. Segment i becomes the active segment, ending
// at offset end. It returns the later segments, which the caller must close.
func (j *Journal) detachAfter(after protocol.Seq, i int, end int64) (detached []*segment) {
	j.mu.Lock()
	defer j.mu.Unlock()
	epoch, _ := protocol.EpochAt(j.boundaries, after)
	detached = j.segments[i+1:]
	j.segments = slices.Clone(j.segments[:i+1])
	j.segments[i].dropAfter(after, end)
	j.last = protocol.Position{Epoch: epoch, Seq: after}
	j.boundaries = slices.DeleteFunc(slices.Clone(j.boundaries), func(b protocol.Boundary) bool {
		return b.First > after
	})
	j.removals++
	return detached
}

// dropAfter removes the records beyond after from the segment's in-memory state. The remaining batches end at offset
// end.
func (s *segment) dropAfter(after protocol.Seq, end int64) {
	s.end, s.last = end, after
	s.index = slices.DeleteFunc(s.index, func(e indexEntry) bool { return e.first > after })
	if s.first > after {
		s.first, s.last = 0, 0
	}
}

const (
	intentSize  = 72
	intentMagic = "UNDERCUT"
)

// truncateIntent is the content of the file "cut". It refers to byte offsets rather than records, so it can be replayed
// without parsing the segments, whatever state a crash left them in.
type truncateIntent struct {
	generation   uint64
	index        uint64                // segment that becomes the last
	offset       int64                 // start of the range to zero
	headerOffset int64                 // offset of the shortened batch; 0 when truncating at a batch boundary
	header       [BatchHeaderSize]byte // new header of the shortened batch
}

// keepPrefix makes the truncation retain a prefix of the batch at offset. hdr describes the retained records and
// becomes the batch's new header.
func (i *truncateIntent) keepPrefix(hdr batchHeader, seed uint32, offset int64) {
	hdr.encode(i.header[:], seed, offset)
	i.headerOffset = offset
	i.offset = offset + BatchHeaderSize + int64(hdr.length)
}

// encode returns the file contents: magic, format u32, checksum u32, generation u64, index u64, offset u64,
// headerOffset u64, header. The checksum is computed with its own field zeroed.
func (i truncateIntent) encode() []byte {
	b := make([]byte, intentSize)
	copy(b, intentMagic)
	binary.LittleEndian.PutUint32(b[8:], format)
	binary.LittleEndian.PutUint64(b[16:], i.generation)
	binary.LittleEndian.PutUint64(b[24:], i.index)
	binary.LittleEndian.PutUint64(b[32:], uint64(i.offset))
	binary.LittleEndian.PutUint64(b[40:], uint64(i.headerOffset))
	copy(b[48:], i.header[:])
	binary.LittleEndian.PutUint32(b[12:], crc32.Checksum(b, castagnoli))
	return b
}

// parseTruncateIntent is the inverse of encode. name is used in errors.
func parseTruncateIntent(name string, b []byte) (intent truncateIntent, err error) {
	if len(b) != intentSize || string(b[:8]) != intentMagic {
		return intent, corrupt("%s is not a truncation intent", name)
	}
	sum := binary.LittleEndian.Uint32(b[12:])
	b = append([]byte(nil), b...)
	binary.LittleEndian.PutUint32(b[12:], 0)
	if crc32.Checksum(b, castagnoli) != sum {
		return intent, corrupt("%s is corrupt", name)
	}
	if v := binary.LittleEndian.Uint32(b[8:]); v != format {
		return intent, formatError(name, v)
	}
	intent.generation = binary.LittleEndian.Uint64(b[16:])
	intent.index = binary.LittleEndian.Uint64(b[24:])
	intent.offset = int64(binary.LittleEndian.Uint64(b[32:]))
	intent.headerOffset = int64(binary.LittleEndian.Uint64(b[40:]))
	copy(intent.header[:], b[48:])
	return intent, nil
}

// truncateDuringRecovery performs steps 2, 4 and 5 of a truncation. Recovery has no in-memory Journal to update.
func (d directory) truncateDuringRecovery(intent truncateIntent) error {
	if err := d.writeIntent(intent); err != nil {
		return err
	}
	return d.applyIntent(intent)
}

// finishTruncation completes any truncation committed by a previous process.
func (d directory) finishTruncation() error {
	b, err := disk.ReadFile(d.FS, "journal open", d.path(intentName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	intent, err := parseTruncateIntent(intentName, b)
	if err != nil {
		return err
	}
	d.Log.Info().Uint64("segment", intent.index).Int64("offset", intent.offset).
		Msg("resuming interrupted journal truncation")
	return d.applyIntent(intent)
}

// writeIntent durably writes the intent file, which guarantees that the truncation completes by the next Open at the
// latest. If the error satisfies disk.IsFull, the file does not exist.
func (d directory) writeIntent(intent truncateIntent) error {
	err := d.Reserve.Do(func() error {
		return disk.WriteFile(d.FS, "journal cut", d.path(intentName), intent.encode())
	})
	if disk.IsFull(err) {
		// The error may have occurred after the rename, so the file may exist.
		if removeErr := d.removeFiles("journal cut", []string{intentName}); removeErr != nil {
			// Do not wrap the cause: the journal must reject further writes even if it is only a full disk.
			return errors.New("roll back truncation intent: " + removeErr.Error())
		}
	}
	return err
}

// applyIntent performs steps 4 and 5 of a truncation. It can safely be replayed after a crash at any point.
func (d directory) applyIntent(intent truncateIntent) error {
	if err := d.Reserve.Do(func() error { return d.zeroTail(intent) }); err != nil {
		return err
	}
	files, err := d.FS.ReadDir("journal cut", d.Dir)
	if err != nil {
		return err
	}
	var laterSegments []string
	for _, file := range slices.Backward(files) {
		generation, index, ok := parseSegmentName(file.Name())
		if ok && generation == intent.generation && index > intent.index {
			laterSegments = append(laterSegments, file.Name())
		}
	}
	if err := d.removeFiles("journal cut", laterSegments); err != nil {
		return err
	}
	// Remove the intent last, and durably, or the next Open would truncate newer records.
	return d.removeFiles("journal cut", []string{intentName})
}

// zeroTail durably updates the segment containing the truncation point. It rewrites the header of a shortened batch and
// zeroes everything past that point.
func (d directory) zeroTail(intent truncateIntent) (err error) {
	name := segmentName(intent.generation, intent.index)
	f, err := d.FS.OpenFile("journal cut", d.path(name), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return corrupt("cannot finish truncation: %s is missing", name)
	}
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return err
	}
	if intent.headerOffset > 0 {
		if _, err := f.WriteAt(intent.header[:], intent.headerOffset); err != nil {
			return err
		}
	}
	if err := zeroFrom(f, intent.offset, size); err != nil {
		return err
	}
	return f.Sync("journal cut")
}

// zeroFrom zeroes f from offset up to size, skipping chunks that are already zero. If the disk is too full to
// overwrite them, it punches a hole instead.
func zeroFrom(f disk.File, offset, size int64) error {
	b := make([]byte, 64<<10)
	for offset < size {
		b = b[:min(int64(len(b)), size-offset)]
		_, readErr := f.ReadAt(b, offset)
		if readErr != nil && !disk.IsCorrupt(readErr) {
			return readErr
		}
		if readErr != nil || !isZero(b) {
			clear(b)
			_, err := f.WriteAt(b, offset)
			if disk.IsFull(err) {
				return punchHole(f, offset, size)
			}
			if err != nil {
				return err
			}
		}
		offset += int64(len(b))
	}
	return nil
}

// QuarantineFile describes data copied to the quarantine directory before its removal. The zero value means that
// nothing was copied.
type QuarantineFile struct {
	File    string // path of the copy
	Bytes   int64
	Records int // number of records copied; 0 for a torn batch
}

// quarantineRecords durably copies the records with seqs in [from, to] to a new quarantine file.
func (j *Journal) quarantineRecords(from, to protocol.Seq) (QuarantineFile, error) {
	epoch, _ := j.EpochAt(from - 1)
	after := protocol.Position{Epoch: epoch, Seq: from - 1}
	file := QuarantineFile{Records: int(to - from + 1)}
	name := fmt.Sprintf("cut-after-%s", after)
	err := j.dir.writeQuarantine(&file, name, j.BytesAfter(from-1), func(w io.Writer) error {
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
	return file, err
}

// writeQuarantine creates a quarantine file with the contents written by fill, and sets file.File and file.Bytes. size
// is the estimated length. Because the file outlives the truncation, it may use only part of the disk reserve.
func (d directory) writeQuarantine(file *QuarantineFile, name string, size int64, fill func(io.Writer) error) error {
	return d.Reserve.DoPermanent(size, func() error { return d.createQuarantineFile(file, name, fill) })
}

// createQuarantineFile makes one attempt for writeQuarantine. It appends the first unused number to name, so it never
// overwrites an earlier file.
func (d directory) createQuarantineFile(file *QuarantineFile, name string, fill func(io.Writer) error) error {
	dir := d.path(quarantineDir)
	if err := disk.MakeDir(d.FS, "journal aside", dir); err != nil {
		return err
	}
	for n := 1; ; n++ {
		file.File = filepath.Join(dir, fmt.Sprintf("%s-%d", name, n))
		_, err := d.FS.Stat("journal aside", file.File)
		if errors.Is(err, fs.ErrNotExist) {
			break
		}
		if err != nil {
			return err
		}
	}
	counter := &countingWriter{}
	err := disk.Replace(d.FS, "journal aside", file.File, func(w io.Writer) error {
		counter.w = w
		return fill(counter)
	})
	file.Bytes = counter.n
	return err
}

// countingWriter counts the bytes written to w.
type countingWriter struct {
	w io.Writer
	n int64
}

func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.n += int64(n)
	return n, err
}
