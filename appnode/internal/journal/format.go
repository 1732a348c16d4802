package journal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"understudy.example/pkg/protocol"
)

// format is the version of the layout of all files of a journal. Numbers in them are little-endian.
const format = 2

// castagnoli is the checksum table for the files' headers and the records.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// corruption is the error for a journal whose files are damaged. Open reports it as Opened.Corrupt.
type corruption struct{ reason string }

func (c *corruption) Error() string { return c.reason }

func corrupt(format string, args ...any) error {
	return &corruption{fmt.Sprintf(format, args...)}
}

// corruptionReason returns the reason if err wraps a *corruption, and false otherwise.
func corruptionReason(err error) (string, bool) {
	c, ok := errors.AsType[*corruption](err)
	if !ok {
		return "", false
	}
	return c.reason, true
}

// formatError returns the error for an intact file of another format version. It is not a corruption: another
// version of the program can read the file, so the data must not be given up.
func formatError(name string, got uint32) error {
	return fmt.Errorf("%s has unsupported format %d (this binary reads format %d): use the version that wrote it",
		name, got, format)
}

const (
	saltSize          = 16
	segmentHeaderSize = 64
	segmentMagic      = "UNDERSEG"
)

// segmentHeader is at the start of every segment file.
type segmentHeader struct {
	mapID      protocol.MapID
	generation uint64
	index      uint64
	salt       [saltSize]byte
}

// encode returns the header's bytes: magic, format u32, map u64, generation u64, index u64, salt, zeros, and a
// checksum u32 of everything before it.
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

// parseSegmentHeader decodes the header at the start of b. name is the file's name, for errors.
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

// fileName returns the name of the segment's file.
func (h segmentHeader) fileName() string { return segmentName(h.generation, h.index) }

// seed returns the initial value for the checksums of the segment's marks. It depends on the random salt, so a mark
// is valid in only one segment.
func (h segmentHeader) seed() uint32 { return crc32.Checksum(h.salt[:], castagnoli) }

// BatchHeaderSize is the number of bytes that the caller of Write leaves free before the
// records. The journal writes the batch's mark there.
const BatchHeaderSize = 24

const batchMagic = 0x4b524d55 // "UMRK"

// batchHeader begins every batch on disk. Recovery takes a valid mark as proof that everything before it was synced; see
// recovery.go. Its checksum covers the segment's random salt and the mark's own offset. So neither a value that a
// client stored nor an old copy of a batch can pass for a mark.
type batchHeader struct {
	first  protocol.Seq // of the first record
	length uint32       // bytes of the records after it
	count  uint32       // number of records
}

// encode writes the mark to the start of b, for offset at of the segment with this seed. The layout is magic u32,
// checksum u32, first u64, length u32, count u32.
func (m batchHeader) encode(b []byte, seed uint32, at int64) {
	binary.LittleEndian.PutUint32(b, batchMagic)
	binary.LittleEndian.PutUint64(b[8:], uint64(m.first))
	binary.LittleEndian.PutUint32(b[16:], m.length)
	binary.LittleEndian.PutUint32(b[20:], m.count)
	binary.LittleEndian.PutUint32(b[4:], batchHeaderChecksum(b, seed, at))
}

// parseBatchHeader returns the mark at the start of b, if there is a valid one. at is the
// offset of b in its segment.
func parseBatchHeader(b []byte, seed uint32, at int64) (m batchHeader, ok bool) {
	if len(b) < BatchHeaderSize || binary.LittleEndian.Uint32(b) != batchMagic {
		return m, false
	}
	if binary.LittleEndian.Uint32(b[4:]) != batchHeaderChecksum(b, seed, at) {
		return m, false
	}
	m.first = protocol.Seq(binary.LittleEndian.Uint64(b[8:]))
	m.length = binary.LittleEndian.Uint32(b[16:])
	m.count = binary.LittleEndian.Uint32(b[20:])
	return m, m.first > 0 && m.count > 0
}

// batchHeaderChecksum returns the checksum of the encoded mark in b. It covers the seed, the offset at, and the mark's
// fields.
func batchHeaderChecksum(b []byte, seed uint32, at int64) uint32 {
	var offset [8]byte
	binary.LittleEndian.PutUint64(offset[:], uint64(at))
	return crc32.Update(crc32.Update(seed, castagnoli, offset[:]), castagnoli, b[8:BatchHeaderSize])
}
