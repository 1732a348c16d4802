package uiserver

import (
	"fmt"
	"strconv"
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
	Binary    bool   `json:"binary,omitempty"`    // the original is not text, so Text is hex unless Escaped is set
	Escaped   bool   `json:"escaped,omitempty"`   // Text has \xNN for unprintable bytes
	Truncated bool   `json:"truncated,omitempty"` // Text is truncated
}

// newExcerpt returns up to limit bytes of value, or hexLimit bytes if it is shown as hex. The text is copied so that it does
// not pin a large value in memory.
func newExcerpt(value string, limit, hexLimit int) Excerpt {
	e := Excerpt{Size: int64(len(value)), Binary: isBinary(value)}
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

// isBinary reports whether value is not text. Valid UTF-8 proves little, because a sparse bitmap usually is.
func isBinary(value string) bool {
	sample := value[:min(sampleBytes, len(value))]
	isControl := func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }
	return !utf8.ValidString(value) || (strings.ContainsFunc(sample, isControl) && !isMostlyPrintable(sample))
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

// unescape resolves escapes such as \xNN and \n, and removes enclosing double quotes. It returns a text with an invalid
// escape unchanged.
func unescape(text string) string {
	if unquoted, err := strconv.Unquote(text); err == nil && text[0] == '"' {
		return unquoted
	}

	var value []byte
	for rest := text; rest != ""; {
		r, isMultibyte, tail, err := strconv.UnquoteChar(rest, 0)
		switch {
		case err != nil:
			return text
		case isMultibyte:
			value = utf8.AppendRune(value, r)
		default:
			value = append(value, byte(r))
		}
		rest = tail
	}
	return string(value)
}
