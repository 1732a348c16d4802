package journal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"understudy.example/pkg/protocol"
)

// format is the on-disk format version of all journal files. Integers are little-endian.
const format = 2

// castagnoli is the CRC table for file headers and records.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// corruptionError is the error type for corrupt journal files. Open reports it as RecoveryResult.CorruptReason.
type corruptionError struct{ reason string }

func (c *corruptionError) Error() string { return c.reason }

func corrupt(format string, args ...any) error {
	return &corruptionError{fmt.Sprintf(format, args...)}
}

// corruptionReason reports whether err wraps a *corruptionError, and returns its reason.
func corruptionReason(err error) (string, bool) {
	c, ok := errors.AsType[*corruptionError](err)
	if !ok {
		return "", false
	}
	return c.reason, true
}

// formatError returns the error for an intact file with a different format version. This is not corruption: another
// version of the binary can read the file, so the data must not be discarded.
func formatError(name string, got uint32) error {
	return fmt.Errorf("%s has unsupported format %d (this binary reads format %d): %s",
		name, got, format, protocol.FormatAdvice(int64(got), format))
}

const (
	saltSize          = 16
	segmentHeaderSize = 64
	segmentMagic      = "UNDERSEG"
)

// segmentHeader is the header of a segment file.
type segmentHeader struct {
	mapID      protocol.MapID
	generation uint64
	index      uint64
	salt       [saltSize]byte
}

// encode serializes the header: magic, format u32, map u64, generation u64, index u64, salt, zero padding, and a
// checksum u32 of all preceding bytes.
func (h segmentHeader) encode() []byte {
	b := make([]byte, segmentHeaderSize)
	copy(b, segmentMagic)
	binary.LittleEndian.PutUint32(b[8:], format)
	binary.LittleEndian.PutUint64(b[12:], uint64(h.mapID))
	binary.LittleEndian.PutUint64(b[20:], h.generation)
	binary.LittleEndian.PutUint64(b[28:], h.index)
	copy(b[36:], h.salt[:])
	binary.LittleEndian.PutUint32(b[60:], crc32.Checksum(b[:60], castagnoli))
	return b
}

// parseSegmentHeader decodes the header at the start of b. name is used in errors.
func parseSegmentHeader(name string, b []byte) (h segmentHeader, err error) {
	if len(b) < segmentHeaderSize || string(b[:8]) != segmentMagic {
		return h, corrupt("%s has no segment header", name)
	}
	if crc32.Checksum(b[:60], castagnoli) != binary.LittleEndian.Uint32(b[60:]) {
		return h, corrupt("header of %s is corrupt", name)
	}
	if v := binary.LittleEndian.Uint32(b[8:]); v != format {
		return h, formatError(name, v)
	}
	h.mapID = protocol.MapID(binary.LittleEndian.Uint64(b[12:]))
	h.generation = binary.LittleEndian.Uint64(b[20:])
	h.index = binary.LittleEndian.Uint64(b[28:])
	copy(h.salt[:], b[36:])
	return h, nil
}

// fileName returns the segment's file name.
func (h segmentHeader) fileName() string { return segmentName(h.generation, h.index) }

// seed returns the initial CRC value for the segment's batch headers. It is derived from the random salt, so a batch
// header is valid in only one segment.
func (h segmentHeader) seed() uint32 { return crc32.Checksum(h.salt[:], castagnoli) }

// BatchHeaderSize is the number of bytes that callers of Write must reserve before the records, for the batch header.
const BatchHeaderSize = 24

const batchMagic = 0x4b524d55 // "UMRK"

// batchHeader precedes every batch on disk. Recovery treats a valid header as proof that everything before it was
// synced; see recovery.go. Its checksum covers the segment's random salt and the header's own offset, so neither a
// client's value nor a stale copy of a batch can be mistaken for a header.
type batchHeader struct {
	first  protocol.Seq // seq of the first record
	length uint32       // total size of the records in bytes
	count  uint32       // number of records
}

// encode writes the header to the start of b, for the given offset in the segment with the given seed. The layout is
// magic u32, checksum u32, first u64, length u32, count u32.
func (h batchHeader) encode(b []byte, seed uint32, offset int64) {
	binary.LittleEndian.PutUint32(b, batchMagic)
	binary.LittleEndian.PutUint64(b[8:], uint64(h.first))
	binary.LittleEndian.PutUint32(b[16:], h.length)
	binary.LittleEndian.PutUint32(b[20:], h.count)
	binary.LittleEndian.PutUint32(b[4:], batchHeaderChecksum(b, seed, offset))
}

// parseBatchHeader decodes the header at the start of b and reports whether it is valid. b starts at offset in the
// segment.
func parseBatchHeader(b []byte, seed uint32, offset int64) (hdr batchHeader, ok bool) {
	if len(b) < BatchHeaderSize || binary.LittleEndian.Uint32(b) != batchMagic {
		return hdr, false
	}
	if binary.LittleEndian.Uint32(b[4:]) != batchHeaderChecksum(b, seed, offset) {
		return hdr, false
	}
	hdr.first = protocol.Seq(binary.LittleEndian.Uint64(b[8:]))
	hdr.length = binary.LittleEndian.Uint32(b[16:])
	hdr.count = binary.LittleEndian.Uint32(b[20:])
	return hdr, hdr.first > 0 && hdr.count > 0
}

// batchHeaderChecksum returns the checksum of the encoded header in b, covering seed, offset, and the header's
// fields.
func batchHeaderChecksum(b []byte, seed uint32, offset int64) uint32 {
	var buf [8]byte
	binary.LittleEndian.PutUint64(buf[:], uint64(offset))
	return crc32.Update(crc32.Update(seed, castagnoli, buf[:]), castagnoli, b[8:BatchHeaderSize])
}
