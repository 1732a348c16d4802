package hyperloglog

import (
	"errors"
	"strings"
)

// A value begins with a header: "HYLL", a byte for the encoding, three unused bytes, and a cached count of eight bytes in
// little-endian order, whose highest bit marks it as stale.
//
// The dense encoding packs the registers into six bits each, starting at the lowest bit of each byte. The sparse encoding
// is a sequence of runs that cover all registers exactly. Each of their fields stores its number minus one:
//
//	00nnnnnn           up to 64 empty registers
//	01nnnnnn nnnnnnnn  up to 16,384 empty registers
//	1rrrrrnn           up to 4 registers with the same rank, of up to 32
const (
	densePrefix  = "HYLL\x00"
	sparsePrefix = "HYLL\x01"
	staleSuffix  = "\x00\x00\x00" + "\x00\x00\x00\x00\x00\x00\x00\x80" // the rest of a header without a count
	countOffset  = 8
	headerSize   = 16

	registerBits = 6
	registerMask = 1<<registerBits - 1
	denseSize    = headerSize + numRegisters*registerBits/8

	longGapFlag   = 0x40
	rankFlag      = 0x80
	maxShortGap   = 64
	maxRankRun    = 4
	maxSparseRank = 32
	maxSparseSize = 3000 // the default of Redis's hll-sparse-max-bytes; larger values are read, but not written
)

var (
	// ErrInvalid means that a value does not have the header or the size of a HyperLogLog.
	ErrInvalid = errors.New("not a HyperLogLog")
	// ErrCorrupt means that the runs of a sparse value do not cover the registers exactly.
	ErrCorrupt = errors.New("corrupt HyperLogLog")
)

// IsDense reports whether value is a sketch in the dense encoding.
func IsDense(value string) bool {
	return len(value) == denseSize && strings.HasPrefix(value, densePrefix)
}

func isSparse(value string) bool {
	return len(value) >= headerSize && strings.HasPrefix(value, sparsePrefix)
}

// CachedCount returns the count in the header of value, if that is valid and current. It does not check the registers.
func CachedCount(value string) (count int64, ok bool) {
	if !IsDense(value) && !isSparse(value) {
		return 0, false
	}
	count = int64(littleEndian(value[countOffset:]))
	return count, count >= 0
}

// Merge adds the elements of an encoded sketch, so merging into an empty sketch decodes value. Its work is bounded by the
// number of registers, however long value is. After an error, the caller must discard s.
func (s *Sketch) Merge(value string) error {
	switch {
	case IsDense(value):
		s.mergeDense(value[headerSize:])
		return nil
	case isSparse(value):
		return s.mergeSparse(value[headerSize:])
	}
	return ErrInvalid
}

func (s *Sketch) mergeDense(body string) {
	s.isDense = true

	// Three bytes hold four registers.
	for rest := s.registers[:]; body != ""; rest, body = rest[4:], body[3:] {
		packed := uint32(body[0]) | uint32(body[1])<<8 | uint32(body[2])<<16
		for i, rank := range rest[:4] {
			rest[i] = uint8(max(uint32(rank), packed&registerMask))
			packed >>= registerBits
		}
	}
}

func (s *Sketch) mergeSparse(body string) error {
	rest := s.registers[:]
	for body != "" {
		rank, length, size := decodeRun(body)
		if size == 0 || length > len(rest) {
			return ErrCorrupt
		}

		if rank > 0 {
			for i := range length {
				rest[i] = max(rest[i], rank)
			}
		}
		rest, body = rest[length:], body[size:]
	}

	if len(rest) > 0 {
		return ErrCorrupt
	}
	return nil
}

// decodeRun returns the first run of body, and its size in bytes, which is 0 if it is truncated.
func decodeRun(body string) (rank uint8, length, size int) {
	switch first := body[0]; {
	case first >= rankFlag:
		return (first-rankFlag)/maxRankRun + 1, int(first%maxRankRun) + 1, 1
	case first < longGapFlag:
		return 0, int(first) + 1, 1
	case len(body) > 1:
		return 0, int(first-longGapFlag)<<8 + int(body[1]) + 1, 2
	}
	return 0, 0, 0
}

// Encode returns the sketch as it is stored, without a cached count.
func (s *Sketch) Encode() string {
	if !s.isDense {
		if value, ok := s.encodeSparse(); ok {
			return value
		}
	}

	value := append(make([]byte, 0, denseSize), densePrefix+staleSuffix...)
	for r := s.registers[:]; len(r) > 0; r = r[4:] {
		value = append(value, r[0]|r[1]<<6, r[1]>>2|r[2]<<4, r[2]>>4|r[3]<<2)
	}
	return string(value)
}

// encodeSparse fails if a rank or the result is too large for the sparse encoding.
func (s *Sketch) encodeSparse() (_ string, ok bool) {
	value := []byte(sparsePrefix + staleSuffix)
	for rest := s.registers[:]; len(rest) > 0; {
		rank, length := rest[0], 1
		for length < len(rest) && rest[length] == rank && (rank == 0 || length < maxRankRun) {
			length++
		}
		rest = rest[length:]

		value = appendRun(value, rank, length)
		if rank > maxSparseRank || len(value) > maxSparseSize {
			return "", false
		}
	}
	return string(value), true
}

func appendRun(value []byte, rank uint8, length int) []byte {
	switch {
	case rank > 0:
		return append(value, rankFlag|(rank-1)*maxRankRun|byte(length-1))
	case length <= maxShortGap:
		return append(value, byte(length-1))
	}
	return append(value, longGapFlag|byte((length-1)>>8), byte(length-1))
}
