package kv

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// The files codec*.go have the binary form of requests, answers and records. Numbers are uvarints.
// Texts are preceded by their length. For each function AppendX, the method X of
// [Decoder] reads what it writes.

// ErrMalformed is wrapped by every error about bytes that do not have the expected
// form.
var ErrMalformed = errors.New("the bytes are malformed")

// Decoder reads values from a text. The strings that it returns share the text's
// memory. After the first error it returns zero values.
type Decoder struct {
	rest string
	err  error
}

// NewDecoder returns a decoder of text.
func NewDecoder(text string) *Decoder { return &Decoder{rest: text} }

// End returns the first error, or an error if not everything was read.
func (d *Decoder) End() error {
	if d.err == nil && d.rest != "" {
		d.fail("%d bytes follow the end", len(d.rest))
	}
	return d.err
}

// Err returns the first error.
func (d *Decoder) Err() error { return d.err }

// More reports whether there is more to read.
func (d *Decoder) More() bool { return d.err == nil && d.rest != "" }

func (d *Decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = fmt.Errorf("%w: %s", ErrMalformed, fmt.Sprintf(format, args...))
	}
	d.rest = ""
}

// Number reads a uvarint.
func (d *Decoder) Number() uint64 {
	var n uint64
	for i := range min(len(d.rest), binary.MaxVarintLen64) {
		b := d.rest[i]
		if i == binary.MaxVarintLen64-1 && b > 1 {
			break
		}
		n |= uint64(b&0x7f) << (7 * i)
		if b < 0x80 {
			d.rest = d.rest[i+1:]
			return n
		}
	}
	d.fail("a number is cut or too long")
	return 0
}

// Fixed reads a number of eight bytes.
func (d *Decoder) Fixed() uint64 {
	if len(d.rest) < 8 {
		d.fail("it ends in a number")
		return 0
	}
	var n uint64
	for i := range 8 {
		n |= uint64(d.rest[i]) << (8 * i)
	}
	d.rest = d.rest[8:]
	return n
}

// Byte reads one byte.
func (d *Decoder) Byte() byte {
	if d.rest == "" {
		d.fail("it ends too early")
		return 0
	}
	b := d.rest[0]
	d.rest = d.rest[1:]
	return b
}

// Text reads a text with its length.
func (d *Decoder) Text() string { return d.cut(d.Number()) }

func (d *Decoder) cut(n uint64) string {
	if n > uint64(len(d.rest)) {
		d.fail("it ends in a text")
		return ""
	}
	s := d.rest[:n]
	d.rest = d.rest[n:]
	return s
}

// listOf reads a count and that many items of at least least bytes each. It allocates
// only as items arrive. So a wrong count from a peer cannot allocate much memory, even
// in nested transactions.
func listOf[T any](d *Decoder, least int, read func() T) []T {
	n := d.Number()
	if n > uint64(len(d.rest)/least) {
		d.fail("%d things in %d bytes", n, len(d.rest))
	}
	if n == 0 || d.err != nil {
		return nil
	}
	list := make([]T, 0, min(n, 64))
	for left := n; left > 0; left-- {
		if len(list) == cap(list) { // append grows a long list by only a quarter, and copies it too often
			list = slices.Grow(list, int(min(left, uint64(len(list)))))
		}
		if list = append(list, read()); d.err != nil {
			return nil
		}
	}
	return list
}

// AppendText appends a text with its length.
func AppendText(b []byte, text string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(text))), text...)
}

// MapID reads the id of a map.
func (d *Decoder) MapID() protocol.MapID { return protocol.MapID(d.Number()) }

func bit(set bool, b byte) byte {
	if set {
		return b
	}
	return 0
}

// duration reads a duration. No lease has more than MaxTTL left, and callers may add some seconds to that.
func (d *Decoder) duration() time.Duration { return time.Duration(min(d.Number(), uint64(MaxTTL))) }

// Rest reads all that is left.
func (d *Decoder) Rest() string { return d.cut(uint64(len(d.rest))) }

// Bytes reads n bytes.
func (d *Decoder) Bytes(n int) string { return d.cut(uint64(n)) }

// Fail makes the decoder return an error from now on. Callers use it for values that
// they find invalid.
func (d *Decoder) Fail(format string, args ...any) { d.fail(format, args...) }
