// Package textfile decodes the files that people write or copy by hand, such as settings, keys and imports.
//
// The package may import only the standard library, because the Go library links it.
package textfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"unicode/utf16"
	"unicode/utf8"
)

// The errors that [Decode] wraps.
var (
	ErrNotUTF8 = errors.New("invalid UTF-8: save the file as UTF-8")
	ErrNUL     = errors.New("a NUL byte, as in UTF-16 without a byte order mark: save the file as UTF-8")
)

// Decode returns a file's text as UTF-8 without a byte order mark. The file is UTF-8, unless that mark says UTF-16, as it
// does in files from Notepad and PowerShell.
//
// An error names the first invalid line, and never quotes it. The text is complete even then, so that a running service
// need not fail because of an accent in a comment.
func Decode(data []byte) (text []byte, err error) {
	switch {
	case bytes.HasPrefix(data, []byte("\xff\xfe")):
		text = decodeUTF16(data[2:], binary.LittleEndian)
	case bytes.HasPrefix(data, []byte("\xfe\xff")):
		text = decodeUTF16(data[2:], binary.BigEndian)
	default:
		text = bytes.TrimPrefix(data, []byte("\ufeff"))
	}

	number := 0
	for line := range bytes.Lines(text) {
		number++
		if !utf8.Valid(line) {
			return text, fmt.Errorf("line %d: %w", number, ErrNotUTF8)
		}
	}
	if valid, _, found := bytes.Cut(text, []byte{0}); found {
		return text, fmt.Errorf("line %d: %w", 1+bytes.Count(valid, []byte("\n")), ErrNUL)
	}
	return text, nil
}

// decodeUTF16 converts data to UTF-8. An unpaired surrogate or a trailing byte becomes U+FFFD.
func decodeUTF16(data []byte, order binary.ByteOrder) []byte {
	units := make([]uint16, 0, len(data)/2+1)
	for ; len(data) >= 2; data = data[2:] {
		units = append(units, order.Uint16(data))
	}
	if len(data) > 0 {
		units = append(units, utf8.RuneError)
	}
	return []byte(string(utf16.Decode(units)))
}
