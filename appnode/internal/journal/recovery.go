package journal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file implements crash recovery. Its main task is to decide whether invalid bytes are a torn final batch or
// corruption.
//
// A crash during a write can persist any subset of a batch's bytes. A torn batch was never synced, so this replica
// never acknowledged it, and its invalid part can be truncated. Corruption such as a bit flip also appears as a
// checksum mismatch, but truncating there would silently drop acknowledged records while the replica remained in the
// in-sync set. The usual rule, "the log ends at the first invalid record", is therefore unsafe.
//
// Recovery distinguishes the two by what follows the invalid bytes. Every batch starts with a header and is written
// only after the previous batch has been synced, so a valid header proves that everything before it was once durable.
// Recovery reads batches in order until one is incomplete or missing, and then searches the remainder of all segments:
//
//   - If only zeros follow, the journal ends cleanly.
//   - If non-zero bytes follow but no further valid header, the last write was torn. The batch is quarantined and
//     truncated at its first invalid record (scan.repair).
//   - If another valid header follows, the journal is corrupt. Open repairs nothing and reports RecoveryResult.CorruptReason
//     (scan.readSegments).
//
// A client's value cannot be mistaken for a batch header, because the header's checksum covers its offset and the
// segment's random salt. A valid record after the invalid one proves nothing on its own, because the disk may persist
// the parts of a batch in any order.
//
// The journal is also corrupt if it lacks a record known to be committed (scan.verify). Otherwise, corruption within
// the final batch is indistinguishable from a torn write, and is truncated.
//
// Recovery runs on the goroutine that calls Open, before the Journal is shared, so it takes no locks. It is itself
// crash-safe: scanning is read-only, and the repair is an ordinary truncation (truncate.go). See "Recovery" in
// DESIGN.md.

// recoverJournal implements Open. If the files are corrupt, the error is a *corruptionError.
func (d directory) recoverJournal() (*Journal, RecoveryResult, error) {
	if err := d.Reserve.Do(func() error { return disk.MakeDir(d.FS, "journal open", d.Dir) }); err != nil {
		return nil, RecoveryResult{}, err
	}

	// Directory entries created by a previous process may not be durable yet. Sync them before relying on them.
	if err := d.FS.SyncDir("journal open", d.Dir); err != nil {
		return nil, RecoveryResult{}, err
	}

	// Complete a truncation that a crash interrupted, or its remains would look like corruption.
	if err := d.finishTruncation(); err != nil {
		return nil, RecoveryResult{}, err
	}

	// Verify everything before any repair, so that a corrupt journal is preserved for inspection.
	s, err := scanDir(d)
	if err != nil {
		return nil, RecoveryResult{}, err
	}

	// A crash during a write leaves a torn batch at the end. A bit flip in the last batch looks the same.
	result := RecoveryResult{Commit: s.history.commit}
	if s.torn {
		result.Torn, s, err = s.repair()
		if err != nil {
			return nil, RecoveryResult{}, err
		}
	}

	j, err := s.newJournal()
	return j, result, err
}

// scan is the result of reading all of a journal's files.
type scan struct {
	dir        directory
	generation uint64           // from the snapshot, or 1 if there is none
	snapshot   *Meta            // nil if there is none
	segments   []scannedSegment // valid segments, oldest first
	lastUsed   int              // index of the last segment that contains a batch; 0 if none does
	obsolete   []string         // names of obsolete files
	history    history
	torn       bool // non-zero bytes follow the last complete batch
}

// scannedSegment is a segment file that has been read.
type scannedSegment struct {
	header  segmentHeader
	name    string
	size    int64
	content segmentContent
}

// scanDir reads and verifies the snapshot and segments without modifying them. If the files are corrupt, the error is a
// *corruptionError.
func scanDir(d directory) (*scan, error) {
	// The snapshot's generation selects the segments that belong to it.
	s := &scan{dir: d, generation: 1}
	meta, generation, err := d.verifySnapshot()
	switch {
	case err == nil:
		s.snapshot, s.generation = &meta, generation
	case !errors.Is(err, ErrNoSnapshot):
		return nil, err
	}

	indexes, err := s.listSegments()
	if err != nil {
		return nil, err
	}

	// Replay the segments on top of the snapshot's history.
	s.history = history{mapID: d.Map}
	if s.snapshot != nil {
		s.history.snapshot = meta.Position
		s.history.boundaries = meta.Boundaries
		s.history.commit = meta.Position.Seq
	}

	if err := s.readSegments(indexes); err != nil {
		return nil, err
	}
	return s, s.verify()
}

// verifySnapshot reads the entire snapshot to verify its checksum. It returns the snapshot's metadata and generation,
// or ErrNoSnapshot.
func (d directory) verifySnapshot() (Meta, uint64, error) {
	f, err := openSnapshotFile(d, "journal open")
	if err != nil {
		return Meta{}, 0, err
	}

	_, err = io.Copy(io.Discard, f)
	if cerr := f.Close(); err == nil {
		err = cerr
	}
	return f.meta, f.generation, err
}

// listSegments returns the sorted indexes of the valid segments: the last contiguous run in the snapshot's generation.
// Other segments and the journal's temporary files are remnants of interrupted operations, and are added to s.obsolete.
func (s *scan) listSegments() (indexes []uint64, err error) {
	files, err := s.dir.FS.ReadDir("journal open", s.dir.Dir)
	if err != nil {
		return nil, err
	}

	hasOtherGeneration := false
	for _, file := range files {
		generation, i, ok := parseSegmentName(file.Name())
		switch {
		case ok && generation == s.generation:
			indexes = append(indexes, i)
		case ok || isTempName(file.Name()):
			hasOtherGeneration = hasOtherGeneration || ok
			s.obsolete = append(s.obsolete, file.Name())
		}
	}

	// Without these checks, lost files would look like a new, empty journal.
	if len(indexes) == 0 && s.dir.Existing && s.snapshot == nil {
		return nil, corrupt("all segments of an existing journal are missing")
	}
	if len(indexes) == 0 && (hasOtherGeneration || s.snapshot != nil) {
		return nil, corrupt("missing segments for snapshot generation %d", s.generation)
	}

	slices.Sort(indexes)
	// An interrupted Trim can leave any subset of the old segments. If the gap has another cause, verify detects the
	// missing records.
	for i := len(indexes) - 1; i > 0; i-- {
		if indexes[i-1] != indexes[i]-1 {
			for _, old := range indexes[:i] {
				s.obsolete = append(s.obsolete, segmentName(s.generation, old))
			}
			return indexes[i:], nil
		}
	}
	return indexes, nil
}

// readSegments reads the segments in order and adds their records to s.history. It returns a *corruptionError if a
// valid batch header follows invalid bytes, in the same segment or a later one.
func (s *scan) readSegments(indexes []uint64) error {
	if slots := s.dir.ScanSlots; slots != nil {
		slots <- struct{}{}
		defer func() { <-slots }()
	}

	tailSeen := false // an earlier segment has invalid bytes after its last complete batch
	for _, index := range indexes {
		seg := scannedSegment{name: segmentName(s.generation, index)}
		b, err := disk.ReadFile(s.dir.FS, "journal open", s.dir.path(seg.name))
		if err != nil {
			return err
		}

		// Detect a file that was renamed, or copied from another map.
		if seg.header, err = parseSegmentHeader(seg.name, b); err != nil {
			return err
		}
		if seg.header.generation != s.generation || seg.header.index != index {
			return corrupt("%s has the header of %s", seg.name, seg.header.fileName())
		}
		if seg.header.mapID != s.dir.Map {
			return fmt.Errorf("%s belongs to map %d, not to map %d", seg.name, seg.header.mapID, s.dir.Map)
		}

		// A torn write can only be the last one. Anything valid after invalid bytes therefore proves corruption.
		seg.size = int64(len(b))
		prev := s.history.last
		seg.content = parseSegment(b, seg.header.seed(), &s.history)
		if seg.content.versionErr != nil {
			return fmt.Errorf("%s, after %s: %w", seg.name, s.history.last, seg.content.versionErr)
		}
		if tailSeen && seg.content.hasBatch() {
			return corrupt("corrupt records after %s, followed by later writes in %s", prev, seg.name)
		}
		if seg.content.hasLaterHeader {
			return corrupt("corrupt records after %s, followed by a valid batch in %s", s.history.last, seg.name)
		}

		s.segments = append(s.segments, seg)
		if seg.content.hasBatch() {
			s.lastUsed = len(s.segments) - 1
		}
		tailSeen = tailSeen || seg.content.hasTail
	}
	return nil
}

// verify returns a *corruptionError if required records are missing, either between the snapshot and the first record
// or up to a seq known to be committed. It also sets s.torn, and sets the end of an empty journal to the snapshot's
// position.
func (s *scan) verify() error {
	var first protocol.Seq // seq of the oldest record; 0 if none
	var tornCommit protocol.Seq
	for _, seg := range s.segments {
		s.torn = s.torn || seg.content.hasTail
		tornCommit = max(tornCommit, seg.content.tornCommit)
		if first == 0 {
			first = seg.content.first()
		}
	}

	// The segments must continue the snapshot without a gap, and reach every record that is known to be committed.
	snapshot, last := s.history.snapshot.Seq, s.history.last.Seq
	if first == 0 {
		last = snapshot
	}
	switch {
	case first > snapshot+1:
		return corrupt("journal starts at record %d: missing records from %d",
			first, snapshot+1)
	case last < snapshot:
		return corrupt("journal ends at record %d, but the snapshot shows that %d was committed", last, snapshot)
	case last < tornCommit:
		return corrupt("journal ends at record %d, but a later record shows that %d was committed", last, tornCommit)
	}

	if first == 0 {
		s.history.last = s.history.snapshot
	}
	return nil
}

// segmentContent is the result of parseSegment.
type segmentContent struct {
	batches []batch // complete batches
	end     int64   // offset after the last complete batch
	// hasTail is set if non-zero bytes follow the last complete batch.
	hasTail bool
	// hasLaterHeader is set if a valid batch header follows the point where parsing stopped. That header was written
	// after everything before it had been synced, so the tail is corrupt rather than torn.
	hasLaterHeader bool
	// validPrefix describes the valid prefix of an incomplete batch, if the tail starts with a valid header. Otherwise
	// it is zero.
	validPrefix batchHeader
	// tornCommit is the highest commit seq among that batch's records after the first invalid one.
	tornCommit protocol.Seq
	// versionErr is set if parsing stopped at an intact record that this version does not support.
	versionErr error
}

// hasBatch reports whether the segment contains a valid batch header, even for an incomplete batch.
func (s *segmentContent) hasBatch() bool { return s.first() > 0 || s.hasLaterHeader }

// first returns the first seq of the segment's first batch, or 0 if it has none.
func (s *segmentContent) first() protocol.Seq {
	if len(s.batches) > 0 {
		return s.batches[0].header.first
	}
	return s.validPrefix.first
}

// parseSegment adds the batches of segment b to h for as long as they are complete and contiguous with h, and then
// classifies the remaining bytes.
func parseSegment(b []byte, seed uint32, h *history) segmentContent {
	content := segmentContent{end: segmentHeaderSize}
	for {
		hdr, ok := parseBatchHeader(b[content.end:], seed, content.end)
		if !ok || !h.isNextSeq(hdr.first) {
			// The log ends here. A valid header with an unexpected seq counts as a later header.
			content.hasTail = !isZero(b[content.end:])
			content.hasLaterHeader = hasBatchHeader(b, seed, content.end)
			return content
		}

		start := content.end + BatchHeaderSize
		stop := min(start+int64(hdr.length), int64(len(b)))
		prefix, complete := h.addBatch(b[start:stop], hdr)
		if !complete {
			// The header is valid but a record is not, so search for a later header starting past this one.
			content.hasTail = true
			content.validPrefix = prefix
			rest := b[start+int64(prefix.length) : stop]
			if _, _, err := ParseRecord(rest); errors.As(err, new(recordVersionError)) {
				content.versionErr = err
			}
			content.tornCommit = highestCommitIn(rest, h)
			content.hasLaterHeader = hasBatchHeader(b, seed, content.end+1)
			return content
		}

		content.batches = append(content.batches, batch{hdr, content.end})
		content.end = stop
	}
}

// hasBatchHeader reports whether segment b contains a valid batch header at or after offset from. It tries every
// offset, because lengths cannot be trusted after invalid bytes.
func hasBatchHeader(b []byte, seed uint32, from int64) bool {
	magic := binary.LittleEndian.AppendUint32(nil, batchMagic)
	for from < int64(len(b)) {
		i := bytes.Index(b[from:], magic)
		if i < 0 {
			return false
		}

		from += int64(i)
		if _, ok := parseBatchHeader(b[from:], seed, from); ok {
			return true
		}
		from++
	}
	return false
}

// highestCommitIn returns the highest commit seq among the valid records in b, the remainder of a batch starting at its
// first invalid record. It skips invalid records using the length in their header. Because that length may be corrupt,
// it stops at a record with an unexpected map or seq.
func highestCommitIn(b []byte, h *history) protocol.Seq {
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

// zeroChunk lets isZero use bytes.Equal, which is much faster than a byte loop. It is read-only.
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

// history summarizes the snapshot and the records read so far.
type history struct {
	mapID      protocol.MapID
	last       protocol.Position // position of the last record read; initially zero
	boundaries []protocol.Boundary
	commit     protocol.Seq // highest commit seq in the snapshot and records
	// snapshot is the snapshot's position, or zero. Boundaries up to this position come from the snapshot, and records
	// up to it must be consistent with them.
	snapshot protocol.Position
}

// isNextSeq reports whether the next batch may start at seq.
func (h *history) isNextSeq(seq protocol.Seq) bool {
	return h.last == protocol.Position{} || seq == h.last.Seq+1
}

// addBatch adds the records in b, the body of the batch with header hdr, stopping at the first invalid one. It returns
// a header for the added records, and whether they form the complete batch.
func (h *history) addBatch(b []byte, hdr batchHeader) (prefix batchHeader, complete bool) {
	if h.last == (protocol.Position{}) {
		h.startAt(hdr.first)
	}

	prefix.first = hdr.first
	for prefix.count < hdr.count {
		r, n, err := ParseRecord(b[prefix.length:])
		if err != nil || !h.addRecord(&r) {
			return prefix, false
		}
		prefix.length += uint32(n)
		prefix.count++
	}
	return prefix, prefix.length == hdr.length
}

// startAt positions h just before first, the seq of the oldest record in the segments.
func (h *history) startAt(first protocol.Seq) {
	h.last.Seq = first - 1
	h.last.Epoch, _ = protocol.EpochAt(h.boundaries, first-1)
}

// addRecord adds r if it is a valid successor, and reports whether it did.
func (h *history) addRecord(r *Record) bool {
	if checkSuccessor(r, h.mapID, h.last) != nil {
		return false
	}

	// The snapshot already lists the epoch boundaries up to its position, so a record that it covers must match them.
	if r.Seq <= h.snapshot.Seq {
		if e, _ := protocol.EpochAt(h.boundaries, r.Seq); e != r.Epoch {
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

// repair quarantines the torn batch and truncates it after its last valid record. It returns the quarantine file and a
// fresh scan of the repaired journal.
func (s *scan) repair() (QuarantineFile, *scan, error) {
	quarantined, err := s.quarantineTornBatch()
	if disk.IsFull(err) {
		// The node must be able to start on a full disk, so discard the batch without a copy. A torn batch was never
		// acknowledged, and if it is actually corrupt, other replicas have its records.
		s.dir.Log.Error().Err(err).Stringer("after", s.history.last).
			Msg("discarding torn batch: insufficient disk space to quarantine it")
		quarantined, err = QuarantineFile{}, nil
	}
	if err != nil {
		return quarantined, nil, err
	}

	// Keep the batch's leading valid records. The intent is persisted first, so a crash during the repair is safe.
	seg := s.segments[s.lastUsed]
	intent := truncateIntent{generation: s.generation, index: seg.header.index, offset: seg.content.end}
	if prefix := seg.content.validPrefix; prefix.count > 0 {
		intent.keepPrefix(prefix, seg.header.seed(), seg.content.end)
	}
	if err := s.dir.truncateDuringRecovery(intent); err != nil {
		return quarantined, nil, err
	}

	// Scan again to verify that the truncation removed the torn batch and nothing else.
	rescan, err := scanDir(s.dir)
	if err != nil {
		return quarantined, nil, err
	}
	if rescan.torn || rescan.history.last != s.history.last {
		return quarantined, nil, fmt.Errorf("repair %s: data read back differs from data written",
			seg.name)
	}
	return quarantined, rescan, nil
}

// quarantineTornBatch copies the bytes after the last complete batch to a new quarantine file, omitting each segment's
// trailing zeros.
func (s *scan) quarantineTornBatch() (QuarantineFile, error) {
	var file QuarantineFile
	var tail []byte
	for _, seg := range s.segments[s.lastUsed:] {
		b, err := disk.ReadFile(s.dir.FS, "journal open", s.dir.path(seg.name))
		if err != nil {
			return file, err
		}
		tail = append(tail, bytes.TrimRight(b[seg.content.end:], "\x00")...)
	}

	name := fmt.Sprintf("torn-after-%s", s.history.last)
	err := s.dir.writeQuarantine(&file, name, int64(len(tail)), func(w io.Writer) error {
		_, err := w.Write(tail)
		return err
	})
	return file, err
}

// newJournal builds a Journal from a scan that found no torn batch.
func (s *scan) newJournal() (*Journal, error) {
	j := &Journal{
		opts:         *s.dir.Options,
		openedAt:     time.Now(),
		stop:         make(chan struct{}),
		snapshotLock: make(chan struct{}, 1),
		writeLock:    make(chan struct{}, 1),
		generation:   s.generation,
		last:         s.history.last,
		boundaries:   s.history.boundaries,
	}
	j.dir = directory{&j.opts}
	j.preparer = preparer{dir: j.dir, stop: j.stop}
	if s.snapshot != nil {
		j.snapshot = s.snapshot.Position
	}

	if err := s.openSegments(j); err != nil {
		for _, seg := range j.segments {
			err = errors.Join(err, seg.file.Close())
		}
		return nil, errors.Join(err, j.preparer.close())
	}

	// Prepare the next segment in the background, so that no write waits for its creation.
	if j.preparer.next == nil {
		j.preparer.start(j.active(), 0)
	}
	return j, nil
}

// openSegments opens j's segments and removes obsolete files. The first empty segment after the records becomes the
// preallocated segment. For a new journal, it creates the first segment.
func (s *scan) openSegments(j *Journal) error {
	for i, scanned := range s.segments {
		if i > s.lastUsed+1 {
			s.obsolete = append(s.obsolete, scanned.name)
			continue
		}

		seg, err := j.dir.openSegment(scanned.header, scanned.size)
		if err != nil {
			return err
		}
		if i > s.lastUsed {
			j.preparer.next = finishedPreparation(seg)
			continue
		}

		j.segments = append(j.segments, seg)
		for _, b := range scanned.content.batches {
			seg.addBatch(b.header, b.offset)
		}

		// The previous process may have crashed between a write and its sync, leaving records only in the page cache.
		// Sync them before reporting them as durable.
		if err := seg.file.Sync("journal open"); err != nil {
			return fmt.Errorf("sync %s: %w", scanned.name, err)
		}
	}

	if err := s.dir.removeFiles("journal open", s.obsolete); err != nil {
		return err
	}
	if len(j.segments) > 0 {
		return nil
	}

	// This is a new journal. A small first segment may still fit on a full disk.
	seg, err := j.dir.createSegment("journal segment", j.generation, 0, j.opts.firstSegmentSize(), nil)
	if disk.IsFull(err) {
		seg, err = j.dir.createSmallSegment("journal segment", j.generation, 0)
	}
	if err == nil {
		j.segments = append(j.segments, seg)
	}
	return err
}
