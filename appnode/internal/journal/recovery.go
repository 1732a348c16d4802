package journal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// This file recovers a journal at Open. Its main question is whether bad bytes are a torn last batch or a damaged
// journal.
//
// A crash during a write can leave any subset of the batch's bytes on disk. Such a torn batch was never synced, so
// this replica never acknowledged it, and its bad part can be cut off. Damage, such as a flipped bit, looks the
// same: a checksum is wrong. But cutting there would silently drop acknowledged records, and the replica would
// still count as in sync. So the obvious rule, "the log ends at the first bad record", is not safe.
//
// The two are told apart by what follows the bad bytes. Each batch begins with a mark, and a batch is written only
// after the one before it has been synced. So a valid mark proves that everything before it was once durable.
// Batches are read in order until one is incomplete or missing, and then the rest of all segments is searched:
//
//   - Only zeros follow. This is the clean end of the journal.
//   - Other bytes follow, but no further valid mark. The last write was torn. Its records before the first bad one
//     stay. The batch is copied to the directory aside, and the rest of it is cut off (scan.repair).
//   - A further valid mark follows. The journal is damaged. Open repairs nothing, and reports Opened.Corrupt
//     (scan.readSegments).
//
// A client's value cannot pass for a mark, because a mark's checksum covers its offset and the segment's random
// salt. A valid record behind the bad one proves nothing by itself, because the disk may write the parts of one
// batch in any order.
//
// The journal is also damaged if it lacks a record that is known to be committed (scan.verify). Apart from that,
// damage within the very last batch cannot be told from a torn write, and is cut off.
//
// Recovery runs in the goroutine that calls Open, before the Journal is shared, and takes no locks. It may itself
// crash at any point: scanning changes nothing, and the repair is an ordinary cut (truncate.go). See "Opening: the end,
// or damage?" in DESIGN.md.

// recoverJournal does the work of Open. If the files are damaged, the error is a *corruption.
func (d directory) recoverJournal() (*Journal, Opened, error) {
	if err := d.Reserve.Do(func() error { return disk.MakeDir(d.FS, "journal open", d.Dir) }); err != nil {
		return nil, Opened{}, err
	}
	// Names that an earlier process created may not be durable yet. Sync them before
	// anything depends on them.
	if err := d.FS.SyncDir("journal open", d.Dir); err != nil {
		return nil, Opened{}, err
	}
	if err := d.finishTruncation(); err != nil {
		return nil, Opened{}, err
	}
	s, err := scanDir(d)
	if err != nil {
		return nil, Opened{}, err
	}
	opened := Opened{Commit: s.history.commit}
	if s.torn {
		opened.Torn, s, err = s.repair()
		if err != nil {
			return nil, Opened{}, err
		}
	}
	j, err := s.newJournal()
	return j, opened, err
}

// scan is the result of reading all files of a journal.
type scan struct {
	dir        directory
	generation uint64           // the snapshot's, or 1 if there is no snapshot
	snapshot   *Meta            // nil if there is none
	segments   []scannedSegment // the valid segments, oldest first
	lastUsed   int              // the index in segments of the last one with a batch; 0 if none has one
	leftovers  []string         // the names of files that are no longer valid
	history    history
	torn       bool // bytes other than zeros follow the last whole batch
}

// scannedSegment is a segment file that has been read.
type scannedSegment struct {
	header  segmentHeader
	name    string
	size    int64
	content segmentContent
}

// scanDir reads and verifies the snapshot and the segments. It changes nothing on disk. If the files are damaged,
// the error is a *corruption.
func scanDir(d directory) (*scan, error) {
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

// verifySnapshot reads the whole snapshot to verify its checksum. It returns the snapshot's description and
// generation, or ErrNoSnapshot.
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

// listSegments returns the indexes of the valid segments, in order. These are the segments of the snapshot's
// generation, from the newest one back to the first gap. Other segments and temporary files were left by
// interrupted operations, and are added to s.leftovers.
func (s *scan) listSegments() (indexes []uint64, err error) {
	files, err := s.dir.FS.ReadDir("journal open", s.dir.Dir)
	if err != nil {
		return nil, err
	}
	otherGeneration := false
	for _, file := range files {
		generation, i, ok := parseSegmentName(file.Name())
		switch {
		case ok && generation == s.generation:
			indexes = append(indexes, i)
		case ok || strings.HasSuffix(file.Name(), disk.TempSuffix):
			otherGeneration = otherGeneration || ok
			s.leftovers = append(s.leftovers, file.Name())
		}
	}
	if len(indexes) == 0 && s.dir.Existing && s.snapshot == nil {
		return nil, corrupt("all segments of an existing journal are missing")
	}
	if len(indexes) == 0 && (otherGeneration || s.snapshot != nil) {
		return nil, corrupt("missing segments for snapshot generation %d", s.generation)
	}
	slices.Sort(indexes)
	// If a crash interrupted Trim, any of the old segments may still exist. If the gap has another cause, verify
	// notices that records are missing.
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

// readSegments reads the segments in order, and adds their records to s.history. It returns a *corruption if a
// valid mark follows bad bytes, in the same segment or in a later one.
func (s *scan) readSegments(indexes []uint64) error {
	tailSeen := false // an earlier segment has bad bytes after its last whole batch
	for _, index := range indexes {
		seg := scannedSegment{name: segmentName(s.generation, index)}
		b, err := disk.ReadFile(s.dir.FS, "journal open", s.dir.path(seg.name))
		if err != nil {
			return err
		}
		if seg.header, err = parseSegmentHeader(seg.name, b); err != nil {
			return err
		}
		if seg.header.generation != s.generation || seg.header.index != index {
			return corrupt("%s has the header of %s", seg.name, seg.header.fileName())
		}
		if seg.header.mapID != s.dir.Map {
			return fmt.Errorf("%s belongs to map %d, not to map %d", seg.name, seg.header.mapID, s.dir.Map)
		}
		seg.size = int64(len(b))
		before := s.history.last
		seg.content = parseSegment(b, seg.header.seed(), &s.history)
		if seg.content.versionErr != nil {
			return fmt.Errorf("%s, after %s: %w", seg.name, s.history.last, seg.content.versionErr)
		}
		if tailSeen && seg.content.hasBatch() {
			return corrupt("corrupt records after %s, followed by later writes in %s", before, seg.name)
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

// verify returns a *corruption if records are missing that must exist: between the snapshot and the first record,
// or up to a seq that is known to be committed. It also sets s.torn, and lets a journal without records end at its
// snapshot.
func (s *scan) verify() error {
	var first protocol.Seq // of the oldest record; 0 if there is none
	var tornCommit protocol.Seq
	for _, seg := range s.segments {
		s.torn = s.torn || seg.content.hasTail
		tornCommit = max(tornCommit, seg.content.tornCommit)
		if first == 0 {
			first = seg.content.first()
		}
	}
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

// segmentContent describes what parseSegment found in one segment.
type segmentContent struct {
	batches []batch // the whole batches
	end     int64   // the offset after the last whole batch
	// hasTail means that bytes other than zeros follow the last whole batch.
	hasTail bool
	// hasLaterHeader means that a valid mark follows the point where reading stopped. That mark was written after
	// everything before it had been synced. So the tail is damage, and not a torn write.
	hasLaterHeader bool
	// kept describes the records before the first bad one, if the tail begins with the valid mark of an incomplete
	// batch. Otherwise it is zero.
	kept batchHeader
	// tornCommit is the highest commit seq in the records behind the first bad one of that batch.
	tornCommit protocol.Seq
	// versionErr is set if reading stopped at an intact record that this program does not understand.
	versionErr error
}

// hasBatch reports whether the segment has a valid mark, even that of an incomplete batch.
func (s *segmentContent) hasBatch() bool { return s.first() > 0 || s.hasLaterHeader }

// first returns the first seq of the segment's first batch, or 0 if it has none.
func (s *segmentContent) first() protocol.Seq {
	if len(s.batches) > 0 {
		return s.batches[0].header.first
	}
	return s.kept.first
}

// parseSegment reads the batches of the segment b as long as they are whole and continue h, and adds their records
// to h. Then it examines the bytes that remain.
func parseSegment(b []byte, seed uint32, h *history) segmentContent {
	content := segmentContent{end: segmentHeaderSize}
	for {
		m, ok := parseBatchHeader(b[content.end:], seed, content.end)
		if !ok || !h.expects(m.first) {
			// No batch continues here. A valid mark with the wrong seq counts as a later mark.
			content.hasTail = !isZero(b[content.end:])
			content.hasLaterHeader = hasBatchHeader(b, seed, content.end)
			return content
		}
		start := content.end + BatchHeaderSize
		stop := min(start+int64(m.length), int64(len(b)))
		kept, complete := h.addBatch(b[start:stop], m)
		if !complete {
			// The mark is valid, but a record is not. The search for a later mark begins behind this one.
			content.hasTail, content.kept = true, kept
			rest := b[start+int64(kept.length) : stop]
			if _, _, err := ParseRecord(rest); errors.As(err, new(recordVersionError)) {
				content.versionErr = err
			}
			content.tornCommit = highestCommitIn(rest, h)
			content.hasLaterHeader = hasBatchHeader(b, seed, content.end+1)
			return content
		}
		content.batches = append(content.batches, batch{m, content.end})
		content.end = stop
	}
}

// hasBatchHeader reports whether the segment b has a valid mark at or after offset from. It tries every offset, because
// lengths cannot be trusted behind bad bytes.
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

// highestCommitIn returns the highest commit seq in the valid records of b, which is the rest of a batch from its
// first bad record on. It skips a bad record by the length in its header. That length may be wrong, so it stops at
// a record that does not have the expected map and seq.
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

// zeroChunk lets isZero use bytes.Equal, which is much faster than a loop over bytes. It is never written.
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

// history sums up the snapshot and the records that have been read so far.
type history struct {
	mapID      protocol.MapID
	last       protocol.Position // of the last record that was read; zero before the first
	boundaries []protocol.Boundary
	commit     protocol.Seq // the highest commit seq in the snapshot and the records
	// snapshot is the snapshot's position, or zero. The boundaries up to it come from the snapshot, and the records
	// up to it must agree with them.
	snapshot protocol.Position
}

// expects reports whether a batch that begins at seq can come next.
func (h *history) expects(seq protocol.Seq) bool {
	return h.last == protocol.Position{} || seq == h.last.Seq+1
}

// addBatch adds the records in b, which follow the mark m, up to the first bad one. It returns a mark for the added
// records, and whether they are the whole batch.
func (h *history) addBatch(b []byte, m batchHeader) (kept batchHeader, complete bool) {
	if h.last == (protocol.Position{}) {
		h.startAt(m.first)
	}
	kept.first = m.first
	for kept.count < m.count {
		r, n, err := ParseRecord(b[kept.length:])
		if err != nil || !h.addRecord(&r) {
			return kept, false
		}
		kept.length += uint32(n)
		kept.count++
	}
	return kept, kept.length == m.length
}

// startAt sets h to the state before the oldest record in the segments, whose seq is first.
func (h *history) startAt(first protocol.Seq) {
	h.last.Seq = first - 1
	h.last.Epoch, _ = epochAt(h.boundaries, first-1)
}

// addRecord adds r if it can come next, and reports whether it did.
func (h *history) addRecord(r *Record) bool {
	if checkFollows(r, h.mapID, h.last) != nil {
		return false
	}
	if r.Seq <= h.snapshot.Seq {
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

// repair copies the torn batch to the directory aside, and cuts it off behind its last valid record. It returns the
// copy's description, and a new scan of the repaired files.
func (s *scan) repair() (Quarantined, *scan, error) {
	quarantined, err := s.quarantineTornBatch()
	if disk.IsFull(err) {
		// The node must be able to start on a full disk, so the batch is dropped without a copy. A torn batch was
		// never acknowledged. If it is a damaged one instead, other replicas have its records.
		s.dir.Log.Error().Err(err).Stringer("after", s.history.last).
			Msg("discarding torn batch: insufficient disk space to quarantine it")
		quarantined, err = Quarantined{}, nil
	}
	if err != nil {
		return quarantined, nil, err
	}
	seg := s.segments[s.lastUsed]
	intent := truncateIntent{generation: s.generation, index: seg.header.index, offset: seg.content.end}
	if kept := seg.content.kept; kept.count > 0 {
		intent.keepPrefix(kept, seg.header.seed(), seg.content.end)
	}
	if err := s.dir.truncateDuringRecovery(intent); err != nil {
		return quarantined, nil, err
	}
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

// quarantineTornBatch copies the bytes after the last whole batch to a new file in the directory aside. It leaves out the
// zeros at the end of each segment.
func (s *scan) quarantineTornBatch() (Quarantined, error) {
	var a Quarantined
	var tail []byte
	for _, seg := range s.segments[s.lastUsed:] {
		b, err := disk.ReadFile(s.dir.FS, "journal open", s.dir.path(seg.name))
		if err != nil {
			return a, err
		}
		tail = append(tail, trimZeros(b[seg.content.end:])...)
	}
	name := fmt.Sprintf("torn-after-%s", s.history.last)
	err := s.dir.writeQuarantine(&a, name, int64(len(tail)), func(w io.Writer) error {
		_, err := w.Write(tail)
		return err
	})
	return a, err
}

// trimZeros returns b without its trailing zeros.
func trimZeros(b []byte) []byte {
	n := len(b)
	for n > 0 && b[n-1] == 0 {
		n--
	}
	return b[:n]
}

// newJournal returns the Journal for a scan that found no torn batch.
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
	if j.preparer.next == nil {
		j.preparer.start(j.active(), 0)
	}
	return j, nil
}

// openSegments opens the segments for j, and removes the leftovers. The first empty segment after the records
// becomes the prepared one. A new journal gets its first segment here.
func (s *scan) openSegments(j *Journal) error {
	for i, scanned := range s.segments {
		if i > s.lastUsed+1 {
			s.leftovers = append(s.leftovers, scanned.name)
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
			seg.addBatch(b.header, b.at)
		}
		// The earlier process may have died between a write and its sync. Its records would then be only in the
		// file cache, and this process is about to report them as durable.
		if err := seg.file.Sync("journal open"); err != nil {
			return fmt.Errorf("sync %s: %w", scanned.name, err)
		}
	}
	if err := s.dir.removeFiles("journal open", s.leftovers); err != nil {
		return err
	}
	if len(j.segments) > 0 {
		return nil
	}
	seg, err := j.dir.createSegment("journal segment", j.generation, 0, j.opts.firstSegmentSize(), nil)
	if disk.IsFull(err) {
		seg, err = j.dir.createSmallSegment("journal segment", j.generation, 0)
	}
	if err == nil {
		j.segments = append(j.segments, seg)
	}
	return err
}
