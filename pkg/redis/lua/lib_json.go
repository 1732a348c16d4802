package lua

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// This file implements Lua CJSON 2.1; see https://kyne.au/~mark/software/lua-cjson-manual.html. Go's JSON packages cannot
// give its results: it preserves invalid UTF-8, and accepts control characters and numbers such as 007, 0x10 and inf.

// jsonSettings last for one run.
type jsonSettings struct {
	precision                int
	encodeDepth, decodeDepth int
	// An array is too sparse if its length exceeds sparseSafe, and sparseRatio times the number of its elements.
	sparseRatio, sparseSafe int
	convertsSparse          bool // such arrays become objects, instead of errors
}

var defaultJSONSettings = jsonSettings{precision: 14, encodeDepth: 1000, decodeDepth: 1000, sparseRatio: 2, sparseSafe: 10}

func jsonLibrary() Fields {
	library := Fields{
		"_NAME":    "cjson",
		"_VERSION": "2.1.0",
		"null":     null{},
		"encode":   jsonEncode,
		"decode":   jsonDecode,

		"encode_number_precision": func(c Call) { c.setting(1, &c.machine.json.precision, 1, 14) },
		"encode_max_depth":        func(c Call) { c.setting(1, &c.machine.json.encodeDepth, 1, math.MaxInt32) },
		"decode_max_depth":        func(c Call) { c.setting(1, &c.machine.json.decodeDepth, 1, math.MaxInt32) },
		"encode_sparse_array":     jsonSparseArray,
	}
	for _, name := range []string{
		"new", "encode_keep_buffer", "encode_invalid_numbers", "decode_invalid_numbers", "decode_array_with_array_mt",
	} {
		library[name] = Unsupported("cjson." + name)
	}
	return library
}

// setting updates a setting from an optional argument, and returns it to the script.
func (c Call) setting(i int, value *int, low, high int) {
	n := c.optionalInteger(i, *value)
	c.check(low <= n && n <= high, i, "integer out of range")
	*value = n
	c.Return(float64(n))
}

func jsonSparseArray(c Call) {
	settings := &c.machine.json
	switch c.Arg(1) {
	case nil:
	case true, "on":
		settings.convertsSparse = true
	case false, "off":
		settings.convertsSparse = false
	default:
		c.check(false, 1, "invalid option")
	}

	c.Return(settings.convertsSparse)
	c.setting(2, &settings.sparseRatio, 0, math.MaxInt32)
	c.setting(3, &settings.sparseSafe, 0, math.MaxInt32)
}

// The bytes that have a short escape, and the letters that stand for them.
const (
	jsonEscaped       = "\"\\/\b\t\n\f\r"
	jsonEscapeLetters = `"\/btnfr`
)

type jsonEncoder struct {
	Call
	out *buffer
}

func jsonEncode(c Call) {
	c.check(c.count == 1, 1, "expected 1 argument")
	e := jsonEncoder{c, c.newBuffer()}
	e.encode(c.Arg(1), 0)
	c.Return(e.out.text())
}

func (e jsonEncoder) encode(v Value, depth int) {
	switch v := v.(type) {
	case nil, null:
		e.out.write("null")
	case bool:
		e.out.write(strconv.FormatBool(v))
	case float64:
		e.out.write(e.number(v))
	case string:
		e.encodeString(v)
	case *Table:
		e.encodeTable(v, depth+1)
	default:
		e.errorf("Cannot serialise %s: type not supported", typeName(v))
	}
}

func (e jsonEncoder) number(n float64) string {
	if !isFinite(n) {
		e.errorf("Cannot serialise number: must not be NaN or Inf")
	}
	e.Spend(formatSteps)
	return formatFloat(n, 'g', e.machine.json.precision)
}

func (e jsonEncoder) encodeString(text string) {
	e.out.writeByte('"')
	for _, b := range []byte(text) {
		switch i := strings.IndexByte(jsonEscaped, b); {
		case i >= 0:
			e.out.writeByte('\\')
			e.out.writeByte(jsonEscapeLetters[i])
		case b < ' ' || b == 0x7f:
			e.Spend(formatSteps)
			e.out.write(fmt.Sprintf(`\u%04x`, b))
		default:
			e.out.writeByte(b)
		}
	}
	e.out.writeByte('"')
}

func (e jsonEncoder) encodeTable(t *Table, depth int) {
	if depth > e.machine.json.encodeDepth {
		e.errorf("Cannot serialise, excessive nesting (%d)", depth)
	}
	checkNesting(depth)

	length := e.arrayLength(t)
	if length == 0 {
		e.encodeObject(t, depth)
		return
	}

	e.out.writeByte('[')
	for i := range length {
		if i > 0 {
			e.out.writeByte(',')
		}
		e.encode(t.At(i+1), depth)
	}
	e.out.writeByte(']')
}

// arrayLength returns 0 if t must be encoded as an object.
func (e jsonEncoder) arrayLength(t *Table) int {
	count, length, isList := e.machine.listShape(t)
	switch settings := e.machine.json; {
	case !isList:
		return 0
	case settings.sparseRatio == 0 || length <= settings.sparseSafe || (length-1)/settings.sparseRatio < count:
		return length
	case !settings.convertsSparse:
		e.errorf("Cannot serialise table: excessively sparse array")
	}
	return 0
}

// listShape returns the number of t's fields. If all keys are positive 32-bit integers, it also returns the largest.
func (m *Machine) listShape(t *Table) (count, largest int, isList bool) {
	isList = true
	for key := range m.fields(t) {
		count++
		if n, ok := key.(float64); ok && n >= 1 && n <= math.MaxInt32 && n == math.Floor(n) {
			largest = max(largest, int(n))
		} else {
			isList = false
		}
	}
	return count, largest, isList
}

func (e jsonEncoder) encodeObject(t *Table, depth int) {
	e.out.writeByte('{')
	separator := ""
	for key, value := range e.machine.fields(t) {
		e.out.write(separator)
		separator = ","

		switch key := key.(type) {
		case string:
			e.encodeString(key)
		case float64:
			e.encodeString(e.number(key))
		default:
			e.errorf("Cannot serialise %s: table key must be a number or string", typeName(key))
		}
		e.out.writeByte(':')
		e.encode(value, depth)
	}
	e.out.writeByte('}')
}

// jsonDecoder keeps its unfinished values on the stack, where measurements see them.
type jsonDecoder struct {
	Call
	text    string
	at      int
	scratch *buffer
}

func jsonDecode(c Call) {
	c.check(c.count == 1, 1, "expected 1 argument")
	text := c.Text(1)
	if len(text) >= 2 && (text[0] == 0 || text[1] == 0) {
		c.errorf("JSON parser does not support UTF-16 or UTF-32")
	}

	d := &jsonDecoder{Call: c, text: c.machine.beforeZero(text), scratch: c.newBuffer()}
	c.Return(d.decode(0))
	d.skipSpace()
	d.expect(d.at == len(d.text), "the end")
}

func (d *jsonDecoder) expect(ok bool, expected string) {
	if !ok {
		d.errorf("Expected %s but found invalid token at character %d", expected, d.at+1)
	}
}

func (d *jsonDecoder) skipSpace() {
	for strings.IndexByte(" \t\n\r", byteAt(d.text, d.at)) >= 0 {
		d.Spend(nodeSteps)
		d.at++
	}
}

// accept consumes the token, and reports whether it was next.
func (d *jsonDecoder) accept(token string) bool {
	d.skipSpace()
	d.Spend(nodeSteps)
	found := strings.HasPrefix(d.text[d.at:], token)
	if found {
		d.at += len(token)
	}
	return found
}

func (d *jsonDecoder) decode(depth int) Value {
	switch {
	case d.accept(`"`):
		return d.decodeString()
	case d.accept("{"):
		return d.decodeTable("}", depth+1)
	case d.accept("["):
		return d.decodeTable("]", depth+1)
	case d.accept("true"):
		return true
	case d.accept("false"):
		return false
	case d.accept("null"):
		return null{}
	}

	rest := d.text[d.at:]
	if end := strings.IndexAny(rest, ",]} \t\n\r"); end >= 0 {
		rest = rest[:end]
	}
	n, ok := d.machine.parseNumber(rest)
	d.expect(ok && rest[0] != '.', "value")
	d.at += len(rest)
	return n
}

func (d *jsonDecoder) decodeTable(closing string, depth int) Value {
	if depth > d.machine.json.decodeDepth {
		d.errorf("Found too many nested data structures (%d) at character %d", depth, d.at)
	}
	checkNesting(depth)

	t := d.pushTable()
	for i := 1; !d.accept(closing); i++ {
		d.expect(i == 1 || d.accept(","), "comma or end")
		if closing == "]" {
			d.Return(float64(i))
		} else {
			d.expect(d.accept(`"`), "object key string")
			d.Return(d.decodeString())
			d.expect(d.accept(":"), "colon")
		}

		value := d.decode(depth)
		d.machine.rawSet(t, d.pop(), value)
	}
	return d.pop()
}

// decodeString decodes what follows an opening quote.
func (d *jsonDecoder) decodeString() string {
	out := d.scratch
	out.reset()
	for {
		plain := strings.IndexAny(d.text[d.at:], `"\`)
		if plain < 0 {
			d.Spend(len(d.text) - d.at)
		}
		d.expect(plain >= 0, "end of string")

		d.Spend(operatorSteps + plain)
		out.write(d.text[d.at : d.at+plain])
		d.at += plain
		if d.accept(`"`) {
			return out.text()
		}

		if i := strings.IndexByte(jsonEscapeLetters, byteAt(d.text, d.at+1)); i >= 0 {
			out.writeByte(jsonEscaped[i])
			d.at += 2
			continue
		}

		r := d.decodeCodeUnit()
		if utf16.IsSurrogate(r) {
			r = utf16.DecodeRune(r, d.decodeCodeUnit())
			d.expect(r != utf8.RuneError, "surrogate pair")
		}
		out.write(string(r))
	}
}

func (d *jsonDecoder) decodeCodeUnit() rune {
	digits, ok := strings.CutPrefix(d.text[d.at:], `\u`)
	d.expect(ok && len(digits) >= 4, "escape code")
	unit, err := strconv.ParseUint(digits[:4], 16, 16)
	d.expect(err == nil, "escape code")

	d.at += len(`\u0000`)
	return rune(unit)
}
