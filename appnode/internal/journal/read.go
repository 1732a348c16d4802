package journal

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
)

// Read returns encoded records, beginning at seq from, and the seq of the last one. It returns at most limit bytes,
// but always at least one record, and only whole ones. It may stop early, for example at the end of a segment. buf
// is used if it is large enough.
//
// Beyond the end it returns no bytes and from-1. Before First it returns ErrTrimmed. It returns only durable
// records, and may run concurrently with all other calls. If they are corrupt, the error satisfies IsCorrupt.
func (j *Journal) Read(from protocol.Seq, buf []byte, limit int) ([]byte, protocol.Seq, error) {
	// The file is read without a lock, so that a slow read delays no write. Meanwhile Cut can overwrite the bytes,
	// and Trim or InstallSnapshot can close the file. Each of them raises j.removals first. So a result, even an
	// error, counts only if that number is the same afterwards.
	for {
		ext, err := j.locate(from)
		if err != nil {
			return nil, 0, err
		}
		if ext.segment == nil {
			return buf[:0], from - 1, nil
		}
		out, last, err := ext.read(from, buf, limit)
		if j.removedSince(ext) {
			continue
		}
		if err != nil {
			return nil, 0, fmt.Errorf("read record %d: %w", from, classifyRead(ext.segment.header.fileName(), err))
		}
		return out, last, nil
	}
}

// extent is the part of a segment that contains a wanted record. It reaches from a batch at or before the record to
// the end of the durable batches.
type extent struct {
	segment  *segment
	at, end  int64  // offsets in the file
	removals uint64 // Journal.removals when the extent was located
}

// locate returns the extent with the record at from. Its segment is nil if from is beyond the end.
func (j *Journal) locate(from protocol.Seq) (extent, error) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if from < j.firstLocked() {
		return extent{}, ErrTrimmed
	}
	for _, s := range slices.Backward(j.segments) {
		if s.first > 0 && s.first <= from && from <= s.last {
			return extent{segment: s, at: s.seek(from), end: s.end, removals: j.removals}, nil
		}
	}
	return extent{}, nil
}

// removedSince reports whether any records were removed since locate returned ext.
func (j *Journal) removedSince(ext extent) bool {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.removals != ext.removals
}

// read returns records of the extent, as Read does. It first reads limit bytes plus the distance of the index,
// which is usually enough. It doubles that amount until it has the first wanted record.
func (e extent) read(from protocol.Seq, buf []byte, limit int) ([]byte, protocol.Seq, error) {
	size := int(e.end - e.at)
	wanted := min(max(limit, 0), size)
	for n := min(size, wanted+indexStride); ; n = min(size, 2*n) {
		buf = slices.Grow(buf[:0], n)[:n]
		if _, err := e.segment.file.ReadAt(buf, e.at); err != nil {
			return nil, 0, err
		}
		out, last, err := extractRecords(buf, e.segment.seed, e.at, from, limit)
		if err != nil || len(out) > 0 {
			return out, last, err
		}
		if n == size {
			return nil, 0, fmt.Errorf("%w: not found at the indexed offset", ErrCorrupt)
		}
	}
}

// extractRecords moves the records that begin at seq from to the start of b, leaving out the marks between them. It
// returns them and the seq of the last one. b holds the bytes of a segment from the mark at offset at, and may end
// within a batch. The result is empty if the first wanted record is not completely in b.
func extractRecords(b []byte, seed uint32, at int64, from protocol.Seq, limit int) ([]byte, protocol.Seq, error) {
	out, last := b[:0], from-1
	for pos := 0; len(b)-pos >= BatchHeaderSize; {
		m, ok := parseBatchHeader(b[pos:], seed, at+int64(pos))
		if !ok {
			return nil, 0, fmt.Errorf("%w: no batch header at segment offset %d", ErrCorrupt, at+int64(pos))
		}
		pos += BatchHeaderSize
		end := pos + int(m.length)
		if m.first+protocol.Seq(m.count) <= from {
			pos = end
			continue
		}
		for pos < end {
			rec, n, err := ParseRecord(b[pos:min(end, len(b))])
			if errors.Is(err, ErrShort) {
				return out, last, nil
			}
			if err != nil {
				return nil, 0, err
			}
			if rec.Seq >= from {
				if len(out) > 0 && len(out)+n > limit {
					return out, last, nil
				}
				out = append(out, b[pos:pos+n]...)
				last = rec.Seq
			}
			pos += n
		}
	}
	return out, last, nil
}
