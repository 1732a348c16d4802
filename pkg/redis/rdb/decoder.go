package rdb

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"
)

// windowBytes is how much of the input is read at a time.
const windowBytes = 64 << 10

var errTruncated = errors.New("the data ends too early, so it is truncated or corrupt")

// failure is the panic that ends a read or a write. Any byte can be missing, so returning errors would bury the format.
type failure struct{ error }

func fail(err error) {
	if err != nil {
		panic(failure{err})
	}
}

// expect ends the read unless ok is true. fault completes "the data is corrupt".
func expect(ok bool, fault string) {
	if !ok {
		fail(errors.New("the data is corrupt: " + fault))
	}
}

// catch must be deferred. It turns a [failure] into an error.
func catch(err *error) {
	switch r := recover().(type) {
	case nil:
	case failure:
		*err = r.error
	default:
		panic(r)
	}
}

// decoder reads the format's numbers and strings. It never reuses its window, so the slices that it returns stay valid.
type decoder struct {
	input  io.ReaderAt // nil if window is all of the input
	window []byte      // the bytes from offset on that have been read
	offset int64
	size   int64
}

func decoderOf(data []byte) decoder { return decoder{window: data, size: int64(len(data))} }

func (d *decoder) remaining() uint64 { return uint64(d.size - d.offset) }

func (d *decoder) skip(n uint64) {
	if n > d.remaining() {
		fail(errTruncated)
	}
	if n < uint64(len(d.window)) {
		d.window = d.window[n:]
	} else {
		d.window = nil // An empty slice would keep a large value alive.
	}
	d.offset += int64(n)
}

func (d *decoder) seek(offset int64) {
	if offset < d.offset {
		d.window, d.offset = nil, offset
	}
	d.skip(uint64(offset - d.offset))
}

// peek never returns nil, so that an empty text differs from a missing one.
func (d *decoder) peek(n uint64) []byte {
	if n == 0 {
		return []byte{}
	}
	if n > uint64(len(d.window)) {
		if n > d.remaining() {
			fail(errTruncated)
		}

		d.window = make([]byte, min(max(n, windowBytes), d.remaining()))
		if read, err := d.input.ReadAt(d.window, d.offset); read < len(d.window) {
			fail(fmt.Errorf("read: %w", err))
		}
	}
	return d.window[:n:n]
}

func (d *decoder) take(n uint64) []byte {
	data := d.peek(n)
	d.skip(n)
	return data
}

func (d *decoder) byte() byte { return d.take(1)[0] }

// unsigned reads a little-endian integer of n bytes.
func (d *decoder) unsigned(n uint64) uint64 {
	var padded [8]byte
	copy(padded[:], d.take(n))
	return binary.LittleEndian.Uint64(padded[:])
}

// signed is like [decoder.unsigned] for an integer in two's complement.
func (d *decoder) signed(n uint64) int64 { return extendSign(d.unsigned(n), 8*n) }

func extendSign(n, bits uint64) int64 { return int64(n<<(64-bits)) >> (64 - bits) }

func decimal(n int64) []byte { return strconv.AppendInt(nil, n, 10) }

// The first byte of a length gives its size.
const (
	length14Bits = 0x40
	length32Bits = 0x80
	length64Bits = 0x81
)

func (d *decoder) length() uint64 {
	switch first := d.byte(); {
	case first < length14Bits:
		return uint64(first)
	case first < length32Bits:
		return uint64(first-length14Bits)<<8 | uint64(d.byte())
	case first == length32Bits:
		return uint64(binary.BigEndian.Uint32(d.take(4)))
	default:
		expect(first == length64Bits, "invalid length")
		return binary.BigEndian.Uint64(d.take(8))
	}
}

func (d *decoder) skipLengths(count int) {
	for range count {
		d.length()
	}
}

// textWithin reads a string, or skips it if it has more than limit bytes. reserve may be nil; see [Visitor.Reserve].
func (d *decoder) textWithin(limit int, reserve func(int)) (_ []byte, fits bool) {
	const firstInteger, compressed, maxExpansion = 0xc0, 0xc3, 88

	var stored, size uint64
	first := d.peek(1)[0]
	switch {
	case first == compressed:
		d.skip(1)
		stored, size = d.length(), d.length()
		expect(size/maxExpansion <= stored, "invalid size of a compressed string")
	case first >= firstInteger:
		expect(first < compressed, "invalid encoding of a string")
		d.skip(1)
		return decimal(d.signed(1 << (first - firstInteger))), true
	default:
		size = d.length()
		stored = size
	}

	if max(stored, size) > uint64(limit) {
		d.skip(stored)
		return nil, false
	}
	data := d.take(stored)
	if first != compressed {
		return data, true
	}

	if reserve != nil {
		reserve(int(size))
	}
	return decompress(data, int(size)), true
}

func (d *decoder) skipText() { d.textWithin(0, nil) }

// decompress decodes LZF, in which runs of literal bytes alternate with references to earlier output.
func decompress(data []byte, size int) []byte {
	const maxLiteral, longReference, fault = 32, 7, "invalid compressed string"

	out := make([]byte, 0, size)
	for d := decoderOf(data); d.remaining() > 0; {
		control := int(d.byte())
		if control < maxLiteral {
			expect(len(out)+control < size, fault)
			out = append(out, d.take(uint64(control+1))...)
			continue
		}

		count := control / maxLiteral
		if count == longReference {
			count += int(d.byte())
		}
		from := len(out) - (control%maxLiteral)<<8 - int(d.byte()) - 1
		end := len(out) + count + 2
		expect(from >= 0 && end <= size, fault)
		for len(out) < end { // A reference can overlap its own output.
			out = append(out, out[from:min(len(out), from+end-len(out))]...)
		}
	}

	expect(len(out) == size, fault)
	return out
}

// verifyChecksum checks that want is the checksum of the first size bytes of input.
func verifyChecksum(input io.ReaderAt, size int64, want uint64) {
	var sum uint64
	for d := (decoder{input: input, size: size}); d.remaining() > 0; {
		sum = updateChecksum(sum, d.take(min(windowBytes, d.remaining())))
	}
	if sum != want {
		fail(ErrChecksum)
	}
}
