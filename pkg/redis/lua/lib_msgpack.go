package lua

import (
	"encoding/binary"
	"errors"
	"math"
	"unsafe"

	"github.com/tinylib/msgp/msgp"
)

// This file implements https://github.com/antirez/lua-cmsgpack.

// maxPackDepth is the nesting from which tables are packed as nil, which ends cycles.
const maxPackDepth = 16

func msgpackLibrary() Fields {
	return Fields{
		"_NAME":        "cmsgpack",
		"_VERSION":     "lua-cmsgpack 0.4.0",
		"pack":         msgpackPack,
		"unpack":       func(c Call) { msgpackUnpack(c, 0, 0) },
		"unpack_one":   func(c Call) { msgpackUnpack(c, 1, c.optionalInteger(2, 0)) },
		"unpack_limit": func(c Call) { msgpackUnpack(c, c.integer(2), c.optionalInteger(3, 0)) },
	}
}

func msgpackPack(c Call) {
	c.check(c.count > 0, 0, "MessagePack pack needs input.")
	out := c.newBuffer()
	for _, v := range c.argsFrom(1) {
		packValue(out, v, 0)
	}
	c.Return(out.text())
}

func packValue(out *buffer, v Value, depth int) {
	scratch := make([]byte, 0, msgp.Float64Size) // No number or header is longer.
	switch v := v.(type) {
	case bool:
		out.write(msgp.AppendBool(scratch, v))
	case float64:
		out.write(appendPackedNumber(scratch, v))
	case string:
		out.write(appendStringHeader(scratch, len(v)))
		out.write(v)
	case *Table:
		packTable(out, v, depth)
	default:
		out.write(msgp.AppendNil(scratch))
	}
}

// appendStringHeader exists because package msgp can append only a whole string, which would be a further copy.
func appendStringHeader(b []byte, length int) []byte {
	const fixstr, str8, str16, str32 = 0xa0, 0xd9, 0xda, 0xdb

	switch {
	case length < 32:
		return append(b, fixstr|byte(length))
	case length <= math.MaxUint8:
		return append(b, str8, byte(length))
	case length <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(b, str16), uint16(length))
	}
	return binary.BigEndian.AppendUint32(append(b, str32), uint32(length))
}

func appendPackedNumber(b []byte, n float64) []byte {
	switch integer := ToInteger(n); {
	case float64(integer) == n && n >= 0:
		return msgp.AppendUint64(b, uint64(integer))
	case float64(integer) == n:
		return msgp.AppendInt64(b, integer)
	case float64(float32(n)) == n:
		return msgp.AppendFloat32(b, float32(n))
	}
	return msgp.AppendFloat64(b, n)
}

func packTable(out *buffer, t *Table, depth int) {
	if depth == maxPackDepth {
		packValue(out, nil, depth)
		return
	}

	scratch := make([]byte, 0, msgp.MapHeaderSize)
	count, largest, isList := out.machine.listShape(t)
	if isList && count == largest {
		out.write(msgp.AppendArrayHeader(scratch, uint32(count)))
		for i := range count {
			packValue(out, t.At(i+1), depth+1)
		}
		return
	}

	out.write(msgp.AppendMapHeader(scratch, uint32(count)))
	for key, value := range out.machine.fields(t) {
		packValue(out, key, depth+1)
		packValue(out, value, depth+1)
	}
}

// msgpackUnpack returns the next offset, and up to limit values. If limit and offset are 0, it returns only all values.
func msgpackUnpack(c Call, limit, offset int) {
	text := c.Text(1)
	if limit < 0 || offset < 0 || offset > len(text) {
		c.errorf("Invalid request to unpack with offset of %d and limit of %d.", offset, limit)
	}

	at := len(c.machine.stack)
	returnsOffset := limit > 0 || offset > 0
	if returnsOffset {
		c.Return(-1.0)
	} else {
		limit = math.MaxInt
	}

	// The decoder only reads the bytes. Copying them for each call would make a loop over the values quadratic.
	d := &msgpackDecoder{Call: c, rest: unsafe.Slice(unsafe.StringData(text), len(text))[offset:]}
	for count := 0; count < limit && len(d.rest) > 0; count++ {
		c.returnOneOfMany(d.decode(0))
	}
	if returnsOffset && len(d.rest) > 0 {
		c.machine.stack[at] = float64(len(text) - len(d.rest))
	}
}

// msgpackDecoder keeps its unfinished values on the stack, where measurements see them.
type msgpackDecoder struct {
	Call
	rest []byte
}

// consume reads the next item of d's input.
func consume[T any](d *msgpackDecoder, read func([]byte) (T, []byte, error)) T {
	v, rest, err := read(d.rest)
	if errors.Is(err, msgp.ErrShortBytes) {
		d.errorf("Missing bytes in input.")
	} else if err != nil {
		d.errorf("Bad data format in input.")
	}

	d.rest = rest
	return v
}

func (d *msgpackDecoder) decode(depth int) Value {
	checkNesting(depth)
	d.Spend(callSteps)
	switch msgp.NextType(d.rest) { //nolint:exhaustive // Reading the others as a string fails.
	case msgp.NilType:
		d.rest = d.rest[msgp.NilSize:]
		return nil
	case msgp.BoolType:
		return consume(d, msgp.ReadBoolBytes)
	case msgp.IntType:
		return float64(consume(d, msgp.ReadInt64Bytes))
	case msgp.UintType:
		return float64(int64(consume(d, msgp.ReadUint64Bytes)))
	case msgp.Float32Type:
		return float64(consume(d, msgp.ReadFloat32Bytes))
	case msgp.Float64Type:
		return consume(d, msgp.ReadFloat64Bytes)

	case msgp.ArrayType:
		t := d.pushTable()
		for i := range consume(d, msgp.ReadArrayHeaderBytes) {
			d.machine.rawSet(t, float64(i+1), d.decode(depth+1))
		}
		return d.pop()

	case msgp.MapType:
		t := d.pushTable()
		for range consume(d, msgp.ReadMapHeaderBytes) {
			d.Return(d.decode(depth + 1))
			value := d.decode(depth + 1)
			d.machine.rawSet(t, d.pop(), value)
		}
		return d.pop()
	}

	text := consume(d, msgp.ReadStringZC)
	d.machine.allocate(len(text))
	return string(text)
}
