package commands

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that combine and search whole bitmaps.

const (
	wordBytes          = 8 // are combined or counted at a time
	bitmapBytesPerStep = 2
)

func keysAfterOperator(args []string) []string { return args[2:] }

// BITOP AND|OR|XOR destination key [key ...]
// BITOP NOT destination key
func bitop(c *executor.Call) resp.Reply {
	operator := keyword(c.Args[1])
	destination, sources := c.Items[0], c.Items[1:]
	executor.Check(slices.Contains([]string{"AND", "OR", "XOR", "NOT"}, operator), resp.ReplySyntaxError)
	executor.Check(operator != "NOT" || len(sources) == 1, "ERR BITOP NOT must be called with a single source key.")

	size := 0
	for _, it := range sources {
		size = max(size, it.Len())
	}
	if size == 0 {
		destination.Discard()
		return int64(0)
	}
	checkBitmapSize(size)
	c.Reserve(size)

	// NOT is XOR with ones.
	result := make([]byte, size)
	if operator == "AND" || operator == "NOT" {
		result = bytes.Repeat([]byte{0xff}, size)
	}
	for _, it := range sources {
		c.Spend(int64(size / bitmapBytesPerStep))
		combineBits(operator, result, it.Peek())
	}

	destination.Replace(string(result))
	return int64(size)
}

// combineBits applies an operator of BITOP to result and value, which counts as padded with zeros.
func combineBits(operator string, result []byte, value string) {
	if operator == "AND" {
		clear(result[len(value):])
	}

	combine := func(a, b uint64) uint64 { return a ^ b }
	switch operator {
	case "AND":
		combine = func(a, b uint64) uint64 { return a & b }
	case "OR":
		combine = func(a, b uint64) uint64 { return a | b }
	}

	for ; len(value) >= wordBytes; result, value = result[wordBytes:], value[wordBytes:] {
		binary.LittleEndian.PutUint64(result, combine(binary.LittleEndian.Uint64(result), firstWord(value)))
	}
	for i := range len(value) {
		result[i] = byte(combine(uint64(result[i]), uint64(value[i])))
	}
}

// firstWord returns the first wordBytes of text in little-endian order.
func firstWord(text string) uint64 { return binary.LittleEndian.Uint64([]byte(text[:wordBytes])) }

// countBits returns the number of ones in value.
func countBits(value string) (count int) {
	for ; len(value) >= wordBytes; value = value[wordBytes:] {
		count += bits.OnesCount64(firstWord(value))
	}
	for i := range len(value) {
		count += bits.OnesCount8(value[i])
	}
	return count
}

// parseSearchRange is like [parseBitRange] for BITPOS, whose end is optional. Redis checks the unit before the end.
func parseSearchRange(args words) (first, last, unit int64) {
	executor.Check(len(args) <= 3, resp.ReplySyntaxError)
	last, unit = -1, 8
	if len(args) > 0 {
		first = integerArg(args[0])
	}
	if len(args) > 2 && !ascii.EqualFold(args[2], "BYTE") {
		executor.Check(ascii.EqualFold(args[2], "BIT"), resp.ReplySyntaxError)
		unit = 1
	}
	if len(args) > 1 {
		last = integerArg(args[1])
	}
	return first, last, unit
}

// BITPOS key 0|1 [start [end [BYTE|BIT]]]
func bitpos(c *executor.Call) resp.Reply {
	bit := integerArg(c.Args[2])
	executor.Check(bit == 0 || bit == 1, "ERR The bit argument must be 1 or 0.")
	first, last, unit := parseSearchRange(c.Args[3:])
	if !c.Items[0].Exists { // It consists of zeros.
		return -bit
	}

	value := c.Items[0].Peek()
	length := int64(len(value)) * 8 / unit
	if first < 0 { // Unlike in BITCOUNT, two offsets before the beginning select the first position in either order.
		first = max(0, first+length)
	}
	start, end := stringRange(first, last, length)
	if start == end {
		return int64(-1)
	}

	position := findBit(value[:(end*unit+7)/8], bit, start*unit)
	c.Spend((position - start*unit) / 8)

	// Without an end, the zeros after the string count too.
	if hasEnd := len(c.Args) > 4; position < end*unit || (bit == 0 && !hasEnd) {
		return position
	}
	return int64(-1)
}

// findBit returns the first position of bit at or after from, or else the number of bits in value.
func findBit(value string, bit, from int64) int64 {
	unwanted := byte(bit - 1) // a byte without that bit
	mask := byte(0xff) >> (from % 8)
	for i := from / 8; i < int64(len(value)); i++ {
		if found := (value[i] ^ unwanted) & mask; found != 0 {
			return i*8 + int64(bits.LeadingZeros8(found))
		}
		mask = 0xff
	}
	return int64(len(value)) * 8
}
