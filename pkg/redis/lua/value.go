package lua

import (
	"fmt"
	"math"
	"strconv"
	"strings"
)

// A Value is nil, a bool, a float64, a string, a [*Table], a [*Function] or the opaque cjson.null.
type Value = any

// null is the type of cjson.null, the only userdata.
type null struct{}

// Function is a closure, or a native function, which is written in Go.
type Function struct {
	name   string
	native func(Call)

	code     *code
	upvalues []*cell
	mark     mark
}

// cell holds a local variable that a closure uses.
type cell struct {
	value Value
	mark  mark
}

func isTrue(v Value) bool {
	b, isBool := v.(bool)
	return b || (!isBool && v != nil)
}

func typeName(v Value) string {
	switch v.(type) {
	case nil:
		return "nil"
	case bool:
		return "boolean"
	case float64:
		return "number"
	case string:
		return "string"
	case *Table:
		return "table"
	case *Function:
		return "function"
	}
	return "userdata"
}

// describe implements tostring, without metamethods.
func describe(v Value) string {
	switch v := v.(type) {
	case nil:
		return "nil"
	case bool:
		return strconv.FormatBool(v)
	case float64:
		return formatNumber(v)
	case string:
		return v
	case null:
		return "userdata: (nil)"
	}
	return fmt.Sprintf("%s: %p", typeName(v), v)
}

// toText converts a string or a number.
func toText(v Value) (_ string, ok bool) {
	if n, ok := v.(float64); ok {
		return formatNumber(n), true
	}
	text, ok := v.(string)
	return text, ok
}

const whitespace = " \t\n\v\f\r"

// beforeZero returns the part of text that a C function would see.
func beforeZero(text string) string {
	text, _, _ = strings.Cut(text, "\x00")
	return text
}

// parseNumber accepts what C's strtod does.
func parseNumber(text string) (_ float64, ok bool) {
	switch {
	case strings.Contains(text, "_"):
		return 0, false
	case strings.EqualFold(text, "-nan"):
		return -math.NaN(), true
	case strings.EqualFold(text, "+nan"):
		return math.NaN(), true
	case strings.ContainsAny(text, "xX") && !strings.ContainsAny(text, "pP"):
		text += "p0"
	}

	n, err := strconv.ParseFloat(text, 64)
	return n, err == nil || math.IsInf(n, 0)
}

// formatNumber prints a number with 14 digits, as Lua does.
func formatNumber(n float64) string { return formatFloat(n, 'g', 14) }

// formatFloat is like [strconv.FormatFloat], but spells infinities and NaNs as C does.
func formatFloat(n float64, verb byte, precision int) string {
	if isFinite(n) {
		return strconv.FormatFloat(n, verb, precision, 64)
	}

	text := "inf"
	if math.IsNaN(n) {
		text = "nan"
	}
	if math.Signbit(n) {
		return "-" + text
	}
	return text
}

func isFinite(n float64) bool { return !math.IsInf(n, 0) && !math.IsNaN(n) }

// ToInteger truncates n as C does on x86-64, where a number out of range gives [math.MinInt64]. Go leaves that undefined.
func ToInteger(n float64) int64 {
	if n >= -(1<<63) && n < 1<<63 {
		return int64(n)
	}
	return math.MinInt64
}

// toUnsigned is like [ToInteger] for an unsigned result.
func toUnsigned(n float64) uint64 {
	if n >= 1<<63 {
		return uint64(ToInteger(n-(1<<63))) ^ 1<<63
	}
	return uint64(ToInteger(n))
}
