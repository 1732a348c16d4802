package lua

import (
	"iter"
	"math"
	"strconv"
	"strings"
)

// This file implements http://www.inf.puc-rio.br/~roberto/struct/, with the sizes and the byte order of x86-64.

func structLibrary() Fields {
	return Fields{"pack": structPack, "size": structSize, "unpack": structUnpack}
}

// structField is an option of a format that stands for data.
type structField struct {
	option      byte
	size        int // 0 if it depends on the data
	alignment   int
	isBigEndian bool
}

// structFields parses the format in the first argument. struct.size skips unknown letters and digits.
func structFields(c Call, skipsUnknown bool) iter.Seq[structField] {
	format := c.machine.beforeZero(c.Text(1))
	cutNumber := func(fallback int) int {
		digits := format[:len(format)-len(strings.TrimLeft(format, "0123456789"))]
		if digits == "" {
			return fallback
		}

		c.machine.spendEach(len(digits), nodeSteps)
		n, err := strconv.ParseInt(digits, 10, 32)
		c.check(err == nil, 1, "integral size overflow")
		format = format[len(digits):]
		return int(n)
	}

	return func(yield func(structField) bool) {
		f := structField{alignment: 1}
		for format != "" {
			c.Spend(2 * nodeSteps)
			f.option, format = format[0], format[1:]

			switch f.option {
			case ' ':
				continue
			case '<', '>':
				f.isBigEndian = f.option == '>'
				continue
			case '!':
				f.alignment = cutNumber(8)
				c.check(f.alignment > 0 && f.alignment&(f.alignment-1) == 0, 1, "alignment is not a power of 2")
				continue

			case 's':
				f.size = 0
			case 'b', 'B', 'x':
				f.size = 1
			case 'h', 'H':
				f.size = 2
			case 'f':
				f.size = 4
			case 'l', 'L', 'T', 'd':
				f.size = 8
			case 'c':
				f.size = cutNumber(1)
			case 'i', 'I':
				f.size = cutNumber(4)
				if f.size > 8 {
					c.Abort(UnsupportedError("an integer of over 8 bytes in struct"))
				}
			default:
				c.check(skipsUnknown && (isLetter(f.option) || isDigit(f.option)), 1, "invalid format option")
				continue
			}

			if !yield(f) {
				return
			}
		}
	}
}

// padding returns how many bytes must precede the field at an offset.
func (f structField) padding(offset int) int {
	if f.size == 0 || f.option == 'c' {
		return 0
	}
	unit := min(f.size, f.alignment)
	return (unit - offset&(unit-1)) & (unit - 1)
}

// shift returns the position of the field's ith byte in its value, in bits.
func (f structField) shift(i int) int {
	if f.isBigEndian {
		return 8 * (f.size - 1 - i)
	}
	return 8 * i
}

func (f structField) writeNumber(out *buffer, n float64) {
	bits := toUnsigned(n)
	switch f.option {
	case 'f':
		bits = uint64(math.Float32bits(float32(n)))
	case 'd':
		bits = math.Float64bits(n)
	}

	for i := range f.size {
		out.writeByte(byte(bits >> f.shift(i)))
	}
}

func (f structField) readNumber(data string) float64 {
	var bits uint64
	for i := range f.size {
		bits |= uint64(data[i]) << f.shift(i)
	}

	switch f.option {
	case 'f':
		return float64(math.Float32frombits(uint32(bits)))
	case 'd':
		return math.Float64frombits(bits)
	case 'b', 'h', 'i', 'l':
		unused := 64 - 8*f.size
		return float64(int64(bits<<unused) >> unused)
	}
	return float64(bits)
}

func structSize(c Call) {
	var size int64
	for f := range structFields(c, true) {
		c.check(f.option != 's' && (f.option != 'c' || f.size > 0), 1, "options 'c0' and 's' have no fixed size")
		size += int64(f.padding(int(size))) + int64(f.size)
	}
	c.Return(float64(size))
}

func structPack(c Call) {
	out := c.newBuffer()
	arg := 2
	for f := range structFields(c, false) {
		for range f.padding(out.length()) {
			out.writeByte(0)
		}

		switch f.option {
		case 'x':
			out.writeByte(0)
			continue
		case 's':
			out.write(c.Text(arg))
			out.writeByte(0)
		case 'c':
			text := c.Text(arg)
			c.check(len(text) >= f.size, arg, "string too short")
			if f.size > 0 {
				text = text[:f.size]
			}
			out.write(text)
		default:
			f.writeNumber(out, c.Number(arg))
		}
		arg++
	}
	c.Return(out.text())
}

func structUnpack(c Call) {
	data := c.Text(2)
	at := c.optionalInteger(3, 1) - 1
	c.check(at >= 0, 3, "offset must be 1 or greater")

	for f := range structFields(c, false) {
		if f.option == 'c' && f.size == 0 {
			f.size = popLength(c)
		}
		c.check(at <= len(data) && f.size <= len(data)-at-f.padding(at), 2, "data string too short")
		at += f.padding(at)

		switch f.option {
		case 'x':
		case 's':
			text, _, found := strings.Cut(data[at:], "\x00")
			c.Spend(len(text) / scannedBytesPerStep)
			c.check(found, 2, "unfinished string in data")
			c.returnOneOfMany(c.substring(text))
			f.size = len(text) + 1
		case 'c':
			c.returnOneOfMany(c.substring(data[at : at+f.size]))
		default:
			c.returnOneOfMany(f.readNumber(data[at:]))
		}
		at += f.size
	}
	c.Return(float64(at + 1))
}

// popLength removes the last result, which is the length of the option c0.
func popLength(c Call) int {
	const problem = "format 'c0' needs a previous size"

	c.check(c.results() > 0, 1, problem)
	n, ok := c.machine.toNumber(c.pop())
	c.check(ok, 1, problem)
	return int(min(toUnsigned(n), math.MaxInt32))
}
