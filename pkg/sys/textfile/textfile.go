// Package textfile decodes the files that people write or copy by hand, such as settings, keys and imports.
//
// The package may import no other package of this module.
package textfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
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
	text, _, _ = transform.Bytes(newDecoder(), data) // Neither decoder can fail.

	if valid, _, err := transform.Bytes(encoding.UTF8Validator, text); err != nil {
		return text, errorAfter(valid, ErrNotUTF8)
	}
	if valid, _, found := bytes.Cut(text, []byte{0}); found {
		return text, errorAfter(valid, ErrNUL)
	}
	return text, nil
}

// NewReader is like [Decode] for input that need not end. It validates nothing.
func NewReader(r io.Reader) io.Reader { return transform.NewReader(r, newDecoder()) }

func newDecoder() transform.Transformer { return unicode.BOMOverride(transform.Nop) }

func errorAfter(valid []byte, cause error) error {
	return fmt.Errorf("line %d: %w", 1+bytes.Count(valid, []byte("\n")), cause)
}
