package commands

import (
	"math/big"
	"math/bits"
	"strings"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements https://redis.io/docs/latest/commands/bitfield/, and the commands on single bits.

const replyInvalidBitOffset = "ERR bit offset is not an integer or out of range"

// bitOperation is a subcommand of BITFIELD.
type bitOperation struct {
	isSigned      bool
	width, offset int64 // in bits

	writes     bool
	increments bool
	operand    int64
	overflow   string // WRAP, SAT or FAIL
}

func parseBitOperations(args words) (operations []bitOperation) {
	overflow := "WRAP"
	for len(args) > 0 {
		o := bitOperation{overflow: overflow}
		switch {
		case len(args) > 2 && args.accept("GET"):
		case len(args) > 3 && args.accept("SET"):
			o.writes = true
		case len(args) > 3 && args.accept("INCRBY"):
			o.writes = true
			o.increments = true
		default:
			args.expect("OVERFLOW")
			overflow = keyword(args.next())
			executor.Check(overflow == "WRAP" || overflow == "SAT" || overflow == "FAIL", "ERR Invalid OVERFLOW type specified")
			continue
		}

		o.parseField(args.next(), args.next())
		if o.writes {
			o.operand = integerArg(args.next())
		}
		operations = append(operations, o)
	}
	return operations
}

func (o *bitOperation) parseField(encoding, offset string) {
	const (
		replyInvalidType = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
		maxOffset        = 1<<32 - 1
	)

	o.isSigned = strings.HasPrefix(encoding, "i")
	executor.Check(o.isSigned || strings.HasPrefix(encoding, "u"), replyInvalidType)
	o.width = integerAtLeast(encoding[1:], 1, replyInvalidType)
	executor.Check(o.width < 64 || (o.isSigned && o.width == 64), replyInvalidType)

	offset, isIndex := strings.CutPrefix(offset, "#")
	o.offset = integerAtLeast(offset, 0, replyInvalidBitOffset)
	if isIndex && o.offset <= maxOffset {
		o.offset *= o.width
	}
	executor.Check(o.offset <= maxOffset, replyInvalidBitOffset)
}

// wrap keeps the low bits of n that the field has, and extends their sign.
func (o *bitOperation) wrap(n int64) int64 {
	unused := 64 - o.width
	if o.isSigned {
		return n << unused >> unused
	}
	return int64(uint64(n) << unused >> unused)
}

func (o *bitOperation) load(value string) (n int64) {
	for bit := o.offset; bit < o.offset+o.width; bit++ {
		n <<= 1
		if bit/8 < int64(len(value)) {
			n |= int64(value[bit/8] >> (7 - bit%8) & 1)
		}
	}
	return o.wrap(n)
}

// store sets the field, which must be within the value. An unchanged value is not written.
func (o *bitOperation) store(c *executor.Call, n int64) {
	it := c.Items[0]
	first, last := o.offset/8, (o.offset+o.width-1)/8
	old := it.Peek()[first : last+1]

	window := []byte(old)
	for bit := o.offset + o.width - 1; bit >= o.offset; bit-- {
		i, shift := bit/8-first, 7-bit%8
		window[i] = window[i]&^(1<<shift) | byte(n&1)<<shift
		n >>= 1
	}

	if string(window) != old {
		c.Overwrite(it, int(first), string(window))
	}
}

// result returns the field's next value, unless that overflows and must fail.
func (o *bitOperation) result(old int64) (_ int64, ok bool) {
	wrapped, exact := o.wrap(o.operand), big.NewInt(o.operand)
	if o.increments {
		wrapped = o.wrap(old + o.operand)
		exact.Add(exact, big.NewInt(old))
	} else if !o.isSigned {
		exact.SetUint64(uint64(o.operand))
	}

	var lowest int64
	if o.isSigned {
		lowest = -1 << (o.width - 1)
	}
	switch excess := exact.Cmp(big.NewInt(wrapped)); {
	case excess == 0 || o.overflow == "WRAP":
		return wrapped, true
	case excess < 0:
		return lowest, o.overflow == "SAT"
	}
	return o.wrap(lowest - 1), o.overflow == "SAT"
}

func (o *bitOperation) apply(c *executor.Call) resp.Reply {
	old := o.load(c.Items[0].Peek())
	if !o.writes {
		return old
	}

	next, ok := o.result(old)
	if !ok {
		return nil
	}
	o.store(c, next)

	if o.increments {
		return next
	}
	return old
}

// BITFIELD key [GET type offset|SET type offset value|INCRBY type offset increment|OVERFLOW WRAP|SAT|FAIL ...]
// BITFIELD_RO key [GET type offset ...]
func bitfieldCommand(name string, readOnly bool) executor.Command {
	run := func(c *executor.Call) resp.Reply {
		operations := parseBitOperations(c.Args[2:])
		size := 0
		for _, o := range operations {
			if o.writes {
				size = max(size, int((o.offset+o.width+7)/8))
			}
		}
		executor.Check(size == 0 || !readOnly, "ERR BITFIELD_RO only supports the GET subcommand")

		padString(c, size)

		replies := make([]resp.Reply, len(operations))
		hasWritten := false
		for i, o := range operations {
			replies[i] = o.apply(c)
			hasWritten = hasWritten || (o.writes && replies[i] != nil)
		}
		if size > 0 && !hasWritten { // Every write has overflowed. Redis pads the string without an event.
			c.Notify(0, keyevent.None)
		}
		return replies
	}
	return executor.Command{Name: name, Arity: -2, Keys: firstKey, Run: run, Event: keyevent.SetBit, ReadOnly: readOnly}
}

// singleBit returns an operation on the bit at offset. Unlike BITFIELD, SETBIT and GETBIT do not accept an index with "#".
func singleBit(offset string) (o bitOperation) {
	executor.Check(!strings.HasPrefix(offset, "#"), replyInvalidBitOffset)
	o.parseField("u1", offset)
	return o
}

// GETBIT key offset
func getbit(c *executor.Call) resp.Reply {
	o := singleBit(c.Args[2])
	return o.apply(c)
}

// SETBIT key offset 0|1
func setbit(c *executor.Call) resp.Reply {
	o := singleBit(c.Args[2])
	executor.Check(c.Args[3] == "0" || c.Args[3] == "1", "ERR bit is not an integer or out of range")
	o.writes = true
	o.operand = integerArg(c.Args[3])

	padString(c, int(o.offset/8)+1)
	return o.apply(c)
}

// checkBitmapSize limits the bytes of a bitmap, because every change rewrites the whole string, and bitmaps change often.
func checkBitmapSize(size int) {
	if size > resp.LargeBytes {
		executor.Raise(resp.Failuref(resp.CodeLimit, "value is too large: %d bytes, limit %d for a bitmap", size, resp.LargeBytes))
	}
}

// padString appends zero bytes to the first key's string until it has at least size bytes.
func padString(c *executor.Call, size int) {
	checkBitmapSize(size)
	if it := c.Items[0]; size > it.Len() {
		c.Overwrite(it, size, "")
	}
}

// parseBitRange parses the optional range of BITCOUNT. unit is the number of bits in each position.
func parseBitRange(args words) (first, last, unit int64) {
	if len(args) == 0 {
		return 0, -1, 8
	}

	executor.Check(len(args) == 2 || len(args) == 3, resp.ReplySyntaxError)
	first, last = integerArg(args.next()), integerArg(args.next())
	if len(args) == 0 || args.accept("BYTE") {
		return first, last, 8
	}
	args.expect("BIT")
	return first, last, 1
}

// BITCOUNT key [start end [BYTE|BIT]]
func bitcount(c *executor.Call) resp.Reply {
	first, last, unit := parseBitRange(c.Args[2:])
	value := c.Items[0].Peek()
	start, end := stringRange(first, last, int64(len(value))*8/unit)
	if start == end {
		return int64(0)
	}

	firstBit, lastBit := start*unit, end*unit-1
	window := value[firstBit/8 : lastBit/8+1]
	c.Spend(int64(len(window) / bitmapBytesPerStep))
	count := countBits(window)

	// The first and the last byte may be partly outside the range.
	count -= bits.OnesCount8(window[0] >> (8 - firstBit%8))
	count -= bits.OnesCount8(window[len(window)-1] << (lastBit%8 + 1))
	return int64(count)
}
