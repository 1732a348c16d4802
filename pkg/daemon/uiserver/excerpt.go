package uiserver

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// sampleBytes is how much of a binary value decides between escaped text and hex. It is independent of an excerpt's
// length, so that the list and the open key agree.
const sampleBytes = 1 << 10

// Excerpt is a possibly truncated text.
type Excerpt struct {
	Size      int64  `json:"size"` // full size in bytes
	Text      string `json:"text"`
	Binary    bool   `json:"binary,omitempty"`    // the original is not UTF-8, so Text is hex unless Escaped is set
	Escaped   bool   `json:"escaped,omitempty"`   // Text has \xNN for unprintable bytes
	Truncated bool   `json:"truncated,omitempty"` // Text is truncated
}

// newExcerpt returns up to limit bytes of value, or hexLimit bytes if it is shown as hex. The text is copied so that it does
// not pin a large value in memory.
func newExcerpt(value string, limit, hexLimit int) Excerpt {
	e := Excerpt{Size: int64(len(value)), Binary: !utf8.ValidString(value)}
	limit = min(limit, len(value))

	switch {
	case !e.Binary:
		for limit < len(value) && !utf8.RuneStart(value[limit]) {
			limit--
		}
		e.Text = strings.Clone(value[:limit])
	case isMostlyPrintable(value[:min(sampleBytes, len(value))]):
		e.Text = escape(value[:limit])
		e.Escaped = true
	default:
		limit = min(hexLimit, len(value))
		e.Text = fmt.Sprintf("% x", value[:limit])
	}

	e.Truncated = limit < len(value)
	return e
}

// isMostlyPrintable reports whether printable characters make up more than half of value's bytes.
func isMostlyPrintable(value string) bool {
	printable := 0
	for _, r := range value {
		if isPrintable(r) {
			printable += utf8.RuneLen(r)
		}
	}
	return 2*printable > len(value)
}

func isPrintable(r rune) bool { return r != utf8.RuneError && unicode.IsPrint(r) }

// escape doubles backslashes, and writes each byte that is not part of a printable character as \xNN.
func escape(value string) string {
	var text strings.Builder
	for value != "" {
		r, size := utf8.DecodeRuneInString(value)
		switch {
		case r == '\\':
			text.WriteString(`\\`)
		case isPrintable(r):
			text.WriteRune(r)
		default:
			size = 1
			fmt.Fprintf(&text, `\x%02x`, value[0])
		}
		value = value[size:]
	}
	return text.String()
}
