package journal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"understudy.example/pkg/protocol"
)

// format is the version of all files of a journal.
const format = 2

// castagnoli is the checksum table for the files' headers and the records.
var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// corruption is the error for a journal whose files are damaged.
type corruption struct{ reason string }

func (c *corruption) Error() string { return c.reason }

func corrupt(format string, args ...any) error {
	return &corruption{fmt.Sprintf(format, args...)}
}

// reasonOf returns the reason of an error that is a corruption.
func reasonOf(err error) (string, bool) {
	c, ok := errors.AsType[*corruption](err)
	if !ok {
		return "", false
	}
	return c.reason, true
}

// formatError is the error for a valid file of another format version. It is not a
// corruption: another program version can read the file, so the data must not be given
// up.
func formatError(name string, has uint32) error {
	return fmt.Errorf("%s is of format %d, and this program reads format %d: use the program that wrote it", name, has, format)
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

// The layout: magic, format u32, map u64, generation u64, index u64, salt, zeros, and a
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

func parseSegmentHeader(name string, b []byte) (h segmentHeader, err error) {
	if len(b) < segmentHeaderSize || string(b[:8]) != segmentMagic {
		return h, corrupt("%s does not begin as a segment does", name)
	}
	if crc32.Checksum(b[:60], castagnoli) != binary.LittleEndian.Uint32(b[60:]) {
		return h, corrupt("the header of %s is damaged", name)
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

// seed includes the segment's salt in the checksums of its marks.
func (h segmentHeader) seed() uint32 { return crc32.Checksum(h.salt[:], castagnoli) }

// MarkSize is the number of bytes that the caller of Write leaves free before the
// records. The journal writes the batch's mark there.
const MarkSize = 24

const markMagic = 0x4b524d55 // "UMRK"

// mark begins every batch on disk. Its checksum covers the segment's random salt and
// the mark's own offset. So neither a value that a client stored nor an old copy of a
// batch can pass for a mark.
type mark struct {
	first  protocol.Seq
	length uint32 // bytes of the records after it
	count  uint32 // number of records
}

// The layout: magic u32, checksum u32, first u64, length u32, count u32.
func (m mark) put(b []byte, seed uint32, at int64) {
	binary.LittleEndian.PutUint32(b, markMagic)
	binary.LittleEndian.PutUint64(b[8:], uint64(m.first))
	binary.LittleEndian.PutUint32(b[16:], m.length)
	binary.LittleEndian.PutUint32(b[20:], m.count)
	binary.LittleEndian.PutUint32(b[4:], markSum(b, seed, at))
}

// parseMark returns the mark at the start of b, if there is a valid one. at is the
// offset of b in its segment.
func parseMark(b []byte, seed uint32, at int64) (m mark, ok bool) {
	if len(b) < MarkSize || binary.LittleEndian.Uint32(b) != markMagic {
		return m, false
	}
	if binary.LittleEndian.Uint32(b[4:]) != markSum(b, seed, at) {
		return m, false
	}
	m.first = protocol.Seq(binary.LittleEndian.Uint64(b[8:]))
	m.length = binary.LittleEndian.Uint32(b[16:])
	m.count = binary.LittleEndian.Uint32(b[20:])
	return m, m.first > 0 && m.count > 0
}

func markSum(b []byte, seed uint32, at int64) uint32 {
	var place [8]byte
	binary.LittleEndian.PutUint64(place[:], uint64(at))
	return crc32.Update(crc32.Update(seed, castagnoli, place[:]), castagnoli, b[8:MarkSize])
}
