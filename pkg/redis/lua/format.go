package lua

import (
	"fmt"
	"math"
	"strconv"
	"strings"
)

// This file implements string.format, which follows C's printf. Package fmt pads by runes, and treats flags differently.

// conversion is a parsed %-directive.
type conversion struct {
	flags     string
	width     int
	precision int // -1 if there is none
	verb      byte
}

func stringFormat(c Call) {
	out := c.newBuffer()
	arg := 1
	for format := c.Text(1); ; {
		literal, rest, found := strings.Cut(format, "%")
		out.write(literal)

		switch {
		case !found:
			c.Return(out.text())
			return
		case strings.HasPrefix(rest, "%"):
			out.writeByte('%')
			format = rest[1:]
		default:
			var v conversion
			v, format = cutConversion(c, rest)
			arg++
			v.write(c, out, arg)
		}
	}
}

func cutConversion(c Call, format string) (v conversion, rest string) {
	const allFlags = "-+ #0"

	rest = strings.TrimLeft(format, allFlags)
	v.flags = format[:len(format)-len(rest)]
	c.Spend(formatSteps + len(v.flags))
	cutNumber := func() (n int) {
		for i := 0; i < 2 && isDigit(byteAt(rest, 0)); i++ {
			n, rest = 10*n+int(rest[0]-'0'), rest[1:]
		}
		return n
	}

	v.width = cutNumber()
	v.precision = -1
	if byteAt(rest, 0) == '.' {
		rest = rest[1:]
		v.precision = cutNumber()
	}

	if rest == "" || len(v.flags) > len(allFlags) {
		c.errorf("invalid format")
	}
	v.verb = rest[0]
	return v, rest[1:]
}

func (v conversion) has(flag string) bool { return strings.Contains(v.flags, flag) }

func (v conversion) write(c Call, out *buffer, arg int) {
	switch v.verb {
	case 'c':
		out.write(beforeZero(v.pad("", string([]byte{byte(c.integer(arg))}), false)))
	case 'd', 'i':
		digits, isNegative := strings.CutPrefix(strconv.FormatInt(ToInteger(c.Number(arg)), 10), "-")
		out.write(v.pad(v.sign(isNegative), v.widen(digits), v.precision < 0))
	case 'o', 'u', 'x':
		out.write(v.unsigned(toUnsigned(c.Number(arg))))
	case 'X':
		out.write(strings.ToUpper(v.unsigned(toUnsigned(c.Number(arg)))))
	case 'e', 'f', 'g':
		out.write(v.float(c, c.Number(arg)))
	case 'E', 'G':
		out.write(strings.ToUpper(v.float(c, c.Number(arg))))
	case 'q':
		writeQuoted(out, c.Text(arg))
	case 's':
		out.write(v.text(c.Text(arg)))
	default:
		c.errorf("invalid option '%%%c' to 'format'", v.verb)
	}
}

func (v conversion) sign(isNegative bool) string {
	switch {
	case isNegative:
		return "-"
	case v.has("+"):
		return "+"
	case v.has(" "):
		return " "
	}
	return ""
}

// pad applies the width.
func (v conversion) pad(prefix, body string, allowsZeros bool) string {
	switch missing := max(0, v.width-len(prefix)-len(body)); {
	case v.has("-"):
		return prefix + body + strings.Repeat(" ", missing)
	case v.has("0") && allowsZeros:
		return prefix + strings.Repeat("0", missing) + body
	default:
		return strings.Repeat(" ", missing) + prefix + body
	}
}

// widen applies the precision to an integer.
func (v conversion) widen(digits string) string {
	if v.precision == 0 && digits == "0" {
		return ""
	}
	return strings.Repeat("0", max(0, v.precision-len(digits))) + digits
}

func (v conversion) unsigned(n uint64) string {
	var prefix, digits string
	switch v.verb {
	case 'u':
		digits = v.widen(strconv.FormatUint(n, 10))
	case 'o':
		digits = v.widen(strconv.FormatUint(n, 8))
		if v.has("#") && !strings.HasPrefix(digits, "0") {
			prefix = "0"
		}
	default:
		digits = v.widen(strconv.FormatUint(n, 16))
		if v.has("#") && n != 0 {
			prefix = "0x"
		}
	}
	return v.pad(prefix, digits, v.precision < 0)
}

func (v conversion) float(c Call, n float64) string {
	verb, precision := v.verb|lowerCaseBit, v.precision
	if precision < 0 {
		precision = 6
	}

	const maxFastDigits = 18 // Beyond them, package strconv uses arbitrary precision.
	significant := float64(precision)
	if verb == 'f' {
		significant += math.Log10(math.Abs(n))
	}
	if significant >= maxFastDigits {
		c.Spend(precision * nodeSteps)
		c.machine.spendOnExponent(n)
	}

	digits := formatFloat(math.Abs(n), verb, precision)
	if v.has("#") && isFinite(n) {
		digits = fmt.Sprintf("%#.*"+string(verb), precision, math.Abs(n))
	}
	return v.pad(v.sign(math.Signbit(n)), digits, isFinite(n))
}

func (v conversion) text(text string) string {
	const minVerbatim = 100 // Lua does not pass such strings to printf, so they may contain zero bytes.

	switch {
	case v.precision >= 0:
		text = text[:min(len(text), v.precision)]
	case len(text) >= minVerbatim:
		return text
	}
	return v.pad("", beforeZero(text), false)
}

func writeQuoted(out *buffer, text string) {
	out.writeByte('"')
	for _, b := range []byte(text) {
		switch b {
		case '"', '\\', '\n':
			out.writeByte('\\')
			out.writeByte(b)
		case '\r':
			out.write(`\r`)
		case 0:
			out.write(`\000`)
		default:
			out.writeByte(b)
		}
	}
	out.writeByte('"')
}
