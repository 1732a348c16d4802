package journal

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
)

// Read returns encoded records starting at seq from, and the seq of the last one. It returns only complete records,
// totaling at most limit bytes, but always at least one. It may stop early, for example at a segment boundary. It
// reuses buf if that is large enough.
//
// If from is past the end, Read returns no bytes and from-1. If from precedes First, it returns ErrTrimmed. If the
// records are corrupt, the error satisfies IsCorrupt. Read returns only durable records, and may run concurrently with
// any other method.
func (j *Journal) Read(from protocol.Seq, buf []byte, limit int) ([]byte, protocol.Seq, error) {
	// Read the file without a lock, so that slow reads do not delay writes. Truncate may concurrently overwrite the
	// bytes, and Trim or InstallSnapshot may close the file, but each increments j.removals first. As with a seqlock,
	// the result, even an error, is valid only if that counter is unchanged afterwards.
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

// extent is the range of a segment that contains a requested record. It spans from a batch at or before the record to
// the end of the durable batches.
type extent struct {
	segment    *segment
	start, end int64  // file offsets
	removals   uint64 // Journal.removals when the extent was located
}

// locate returns the extent containing the record at from. Its segment is nil if from is past the end.
func (j *Journal) locate(from protocol.Seq) (extent, error) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if from < j.firstLocked() {
		return extent{}, ErrTrimmed
	}
	for _, s := range slices.Backward(j.segments) {
		if s.first > 0 && s.first <= from && from <= s.last {
			return extent{segment: s, start: s.seek(from), end: s.end, removals: j.removals}, nil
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

// read implements Read for one extent. It initially reads limit plus indexStride bytes, which usually suffices, and
// doubles the amount until it includes the first requested record.
func (e extent) read(from protocol.Seq, buf []byte, limit int) ([]byte, protocol.Seq, error) {
	size := int(e.end - e.start)
	wantBytes := min(max(limit, 0), size)
	for n := min(size, wantBytes+indexStride); ; n = min(size, 2*n) {
		buf = slices.Grow(buf[:0], n)[:n]
		if _, err := e.segment.file.ReadAt(buf, e.start); err != nil {
			return nil, 0, err
		}
		out, last, err := extractRecords(buf, e.segment.seed, e.start, from, limit)
		if err != nil || len(out) > 0 {
			return out, last, err
		}
		if n == size {
			return nil, 0, fmt.Errorf("%w: not found at the indexed offset", ErrCorrupt)
		}
	}
}

// extractRecords compacts the records starting at seq from to the front of b, stripping the batch headers, and returns
// them with the seq of the last one. b holds segment data starting with the batch header at offset, and may end
// mid-batch. The result is empty if b does not contain the entire first record.
func extractRecords(b []byte, seed uint32, offset int64, from protocol.Seq, limit int) ([]byte, protocol.Seq, error) {
	out, last := b[:0], from-1
	for pos := 0; len(b)-pos >= BatchHeaderSize; {
		hdr, ok := parseBatchHeader(b[pos:], seed, offset+int64(pos))
		if !ok {
			return nil, 0, fmt.Errorf("%w: no batch header at segment offset %d", ErrCorrupt, offset+int64(pos))
		}
		pos += BatchHeaderSize
		end := pos + int(hdr.length)
		if hdr.first+protocol.Seq(hdr.count) <= from {
			pos = end
			continue
		}
		for pos < end {
			rec, n, err := ParseRecord(b[pos:min(end, len(b))])
			if errors.Is(err, ErrShortRecord) {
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
