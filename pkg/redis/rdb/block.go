package rdb

import (
	"encoding/binary"
	"math"
	"math/bits"
	"strconv"
)

// Redis packs small elements into blocks, which it saves as strings: listpacks, and ziplists before Redis 7. An item of a
// block is a text or an integer, and a text that looks like an integer is stored as one.

const (
	listpackHeaderBytes = 6
	blockEnd            = 0xff
	// unknownCount stands for any number of items that does not fit a block's header.
	unknownCount = math.MaxUint16
)

// The first byte of a listpack's item. Each of the first four is the start of a range, and carries some of the value.
const (
	itemShortText  = 0x80
	itemInteger13  = 0xc0
	itemMediumText = 0xe0
	itemLongText   = 0xf0
	itemInteger16  = 0xf1
	itemInteger32  = 0xf3
	itemInteger64  = 0xf4
)

// block iterates over the items of a listpack or a ziplist. The zero value has none.
type block struct {
	decoder
	isZiplist     bool
	count, wanted uint64
}

func newBlock(data []byte, isZiplist bool) *block {
	b := &block{decoder: decoderOf(data), isZiplist: isZiplist}
	expect(b.unsigned(4) == uint64(len(data)) && data[len(data)-1] == blockEnd, "invalid size of a block")
	if isZiplist {
		b.skip(4) // the offset of the last item
	}

	b.wanted = b.unsigned(2)
	expect(b.remaining() > 0, "invalid size of a block")
	b.size-- // No item may reach into the end marker.
	b.window = b.window[:b.remaining()]
	return b
}

func (b *block) hasMore() bool {
	if b.remaining() > 0 {
		return true
	}
	expect(b.count == b.wanted || b.wanted == unknownCount, "wrong number of items in a block")
	return false
}

func (b *block) text() []byte {
	text, n := b.item()
	if text == nil {
		return decimal(n)
	}
	return text
}

func (b *block) integer() int64 {
	text, n := b.item()
	if text != nil {
		var err error
		n, err = strconv.ParseInt(string(text), 10, 64)
		expect(err == nil, "invalid integer")
	}
	return n
}

// item returns the next text, or else nil and the next integer.
func (b *block) item() (text []byte, n int64) {
	b.count++
	if b.isZiplist {
		return b.ziplistItem()
	}

	start := b.offset
	switch first := uint64(b.byte()); {
	case first < itemShortText:
		n = int64(first)
	case first < itemInteger13:
		text = b.take(first - itemShortText)
	case first < itemMediumText:
		n = extendSign(first<<8|uint64(b.byte()), 13)
	case first < itemLongText:
		text = b.take((first-itemMediumText)<<8 | uint64(b.byte()))
	case first == itemLongText:
		text = b.take(b.unsigned(4))
	default:
		expect(first <= itemInteger64, "invalid item in a listpack")
		n = b.signed([...]uint64{2, 3, 4, 8}[first-itemInteger16])
	}

	var buffer [binary.MaxVarintLen64]byte
	want := appendBackLength(buffer[:0], uint64(b.offset-start))
	if b.peek(1)[0] == 0 { // See appendBackLength.
		b.skip(1)
		want[0] |= 0x80
	}
	expect(string(b.take(uint64(len(want)))) == string(want), "invalid length of an item in a listpack")
	return text, n
}

// appendBackLength appends the size of a listpack's item, in groups of 7 bits that can be read from the end.
//
// For 2^14-1, 2^21-1 and 2^28-1, Redis 7 puts a group of zeros first, whereas Redis 8.8 and Valkey 9.1 do not.
func appendBackLength(out []byte, size uint64) []byte {
	groups := (bits.Len64(size) + 6) / 7
	out = append(out, byte(size>>(7*(groups-1))))
	for i := groups - 2; i >= 0; i-- {
		out = append(out, byte(size>>(7*i))|0x80)
	}
	return out
}

func (b *block) ziplistItem() (text []byte, n int64) {
	const longPrevious = 0xfe
	if b.byte() == longPrevious { // Each item begins with the size of the previous one.
		b.skip(4)
	}

	if b.peek(1)[0] <= length32Bits {
		return b.take(b.length()), 0
	}
	switch first := b.byte(); first {
	case 0xfe:
		return nil, b.signed(1)
	case 0xc0:
		return nil, b.signed(2)
	case 0xf0:
		return nil, b.signed(3)
	case 0xd0:
		return nil, b.signed(4)
	case 0xe0:
		return nil, b.signed(8)
	default: // 0 to 12 are stored in the first byte.
		const zero = 0xf1
		expect(zero <= first && first < blockEnd, "invalid item in a ziplist")
		return nil, int64(first - zero)
	}
}
