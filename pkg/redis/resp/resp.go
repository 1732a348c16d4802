// Package resp implements RESP2 and RESP3, the wire format of Redis, and chooses the code of each error reply. See
// https://redis.io/docs/latest/develop/reference/protocol-spec/.
//
// [CommandReader] parses commands, and [AppendReply] encodes a [Reply]. There are two kinds of errors: an [ErrorReply] is
// one that Redis would return too, and a [Failure] is one that it would not.
//
// The package may import only pkg.
package resp

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
)

// RedisVersion is the version that clients are told, so that they use only commands of that time.
const (
	RedisVersion       = "7.2.0"
	RedisVersionNumber = 0x070200
)

// A Reply is an int64, a string (a bulk string), nil (a null), a []Reply, a [Failure], or one of the following types.
type Reply = any

type (
	// Status is a simple string.
	Status string
	// ErrorReply is an error that Redis would return too: a code such as ERR, a space and a message.
	ErrorReply string
	// NullArray is a null where an array is expected.
	NullArray struct{}
)

// Only RESP3 has these types. See [ToRESP2].
type (
	// Double is a floating-point number.
	Double float64
	// BigNumber is an integer of any size, in decimal.
	BigNumber string
	// Verbatim is text that redis-cli prints without quotes. Its format has three bytes.
	Verbatim struct{ Format, Text string }
	// MapReply holds alternating keys and values.
	MapReply []Reply
	// SetReply holds unordered elements.
	SetReply []Reply
	// PushReply is a message, or the confirmation of a subscription.
	PushReply []Reply
	// PairsReply is sent as an array of pairs, but flat in RESP2.
	PairsReply []Reply
	// NestedMapReply is sent as a map, but as an array of pairs in RESP2.
	NestedMapReply []Reply
)

// ToRESP2 replaces the type of r, but not of its elements, if RESP2 lacks it.
func ToRESP2(r Reply) Reply {
	switch r := r.(type) {
	case Double:
		return FormatDouble(float64(r))
	case BigNumber:
		return string(r)
	case Verbatim:
		return r.Text
	case MapReply:
		return []Reply(r)
	case SetReply:
		return []Reply(r)
	case PushReply:
		return []Reply(r)
	case PairsReply:
		return []Reply(r)
	case NestedMapReply:
		return NestPairs(r)
	}
	return r
}

// NestPairs turns every two elements into an array.
func NestPairs(flat []Reply) (pairs []Reply) {
	for pair := range slices.Chunk(flat, 2) {
		pairs = append(pairs, pair)
	}
	return pairs
}

// ReplyOK is the reply of most commands that have no result.
const ReplyOK = Status("OK")

// Errorf returns an error with the code ERR. Use it only where Redis would, and [Failuref] elsewhere.
func Errorf(format string, args ...any) ErrorReply {
	return ErrorReply("ERR " + fmt.Sprintf(format, args...))
}

// BoolReply returns the integer with which Redis reports b.
func BoolReply(b bool) int64 {
	if b {
		return 1
	}
	return 0
}

// StringReplies returns an array of bulk strings.
func StringReplies(texts []string) []Reply {
	replies := make([]Reply, len(texts))
	for i, text := range texts {
		replies[i] = text
	}
	return replies
}

// AppendReply appends the encoding of r.
func AppendReply(b []byte, r Reply, resp3 bool) []byte {
	if !resp3 {
		r = ToRESP2(r)
	}

	switch r := r.(type) {
	case Status:
		return appendLine(b, '+', string(r))
	case ErrorReply:
		return appendLine(b, '-', string(r))
	case Failure:
		return appendLine(b, '-', r.Error())
	case int64:
		return appendNumber(b, ':', r)
	case string:
		b = appendNumber(b, '$', int64(len(r)))
		return append(append(b, r...), "\r\n"...)
	case Verbatim:
		return fmt.Appendf(b, "=%d\r\n%s:%s\r\n", len(r.Format+":")+len(r.Text), r.Format, r.Text)
	case Double:
		return appendLine(b, ',', FormatDouble(float64(r)))
	case BigNumber:
		return appendLine(b, '(', string(r))
	case []Reply:
		return appendElements(appendNumber(b, '*', int64(len(r))), r, resp3)
	case MapReply:
		return appendElements(appendNumber(b, '%', int64(len(r)/2)), r, resp3)
	case SetReply:
		return appendElements(appendNumber(b, '~', int64(len(r))), r, resp3)
	case PushReply:
		return appendElements(appendNumber(b, '>', int64(len(r))), r, resp3)
	case PairsReply:
		return AppendReply(b, NestPairs(r), resp3)
	case NestedMapReply:
		return AppendReply(b, MapReply(r), resp3)
	case NullArray:
		return appendNull(b, '*', resp3)
	case nil:
		return appendNull(b, '$', resp3)
	}
	panic(fmt.Sprintf("invalid reply type %T", r))
}

func appendElements(b []byte, elements []Reply, resp3 bool) []byte {
	for _, element := range elements {
		b = AppendReply(b, element, resp3)
	}
	return b
}

func appendNull(b []byte, kind byte, resp3 bool) []byte {
	if resp3 {
		return append(b, "_\r\n"...)
	}
	return appendNumber(b, kind, -1)
}

func appendNumber(b []byte, kind byte, n int64) []byte {
	return append(strconv.AppendInt(append(b, kind), n, 10), "\r\n"...)
}

// appendLine replaces line breaks in text, which would let a script or a quoted argument forge a further reply.
func appendLine(b []byte, kind byte, text string) []byte {
	b = append(b, kind)
	for _, c := range []byte(text) {
		if c == '\r' || c == '\n' {
			c = ' '
		}
		b = append(b, c)
	}
	return append(b, "\r\n"...)
}

// ElementBytes is the memory charged for each argument or element of a reply, in addition to its text.
const ElementBytes = 32

// ReplyBytes returns an upper bound on the size of r, encoded or in memory.
func ReplyBytes(r Reply) int {
	size := ElementBytes
	switch r := r.(type) {
	case string:
		size += len(r)
	case Verbatim, BigNumber, MapReply, SetReply, PushReply, PairsReply, NestedMapReply:
		return ReplyBytes(ToRESP2(r))
	case Status:
		size += len(r)
	case ErrorReply:
		size += len(r)
	case []Reply:
		for _, element := range r {
			size += ReplyBytes(element)
		}
	}
	return size
}

// BeforeZero returns the part of text that Redis uses where it expects a C string.
func BeforeZero(text string) string {
	text, _, _ = strings.Cut(text, "\x00")
	return text
}

// ParseInteger parses an argument. Unlike [kv.ParseInteger], it follows Redis in rejecting "+1", "01" and "-0".
func ParseInteger(text string) (n int64, ok bool) {
	n, ok = kv.ParseInteger(text)
	if !ok {
		return 0, false
	}
	digits := strings.TrimPrefix(text, "-")
	return n, text == "0" || (digits[0] != '0' && digits[0] != '+')
}

// FormatDouble formats a number as Redis does: without loss, and if possible as an integer.
func FormatDouble(n float64) string {
	switch {
	case n == 0 || math.IsInf(n, 0) || math.IsNaN(n):
		return strings.ToLower(strings.TrimPrefix(fmt.Sprint(n), "+"))
	case n == math.Trunc(n) && math.Abs(n) <= 1<<62:
		return strconv.FormatInt(int64(n), 10)
	}

	// These are the rules of Redis's fpconv_dtoa for when to print an exponent.
	mantissa, exponentText, _ := strings.Cut(strconv.FormatFloat(n, 'e', -1, 64), "e")
	exponent, _ := strconv.Atoi(exponentText)
	_, fraction, _ := strings.Cut(mantissa, ".")
	decimals := len(fraction) - exponent
	if (-8 < decimals && decimals < 7) || (decimals > 0 && -4 < exponent && exponent < 4) {
		return strconv.FormatFloat(n, 'f', -1, 64)
	}
	return fmt.Sprintf("%se%+d", mantissa, exponent)
}
