package keyfile

import (
	"errors"
	"iter"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf16"

	"github.com/magiconair/properties"
)

// readProperties parses a file with the semantics of java.util.Properties.
//
// Package properties silently deviates from Java in three ways: it does not continue a line that ends in CRLF or in the
// middle of a key, and it decodes a surrogate pair such as \uD83D\uDE00 as two U+FFFD. It also hides duplicate keys.
// The library is therefore given one logical line at a time, with surrogates already decoded.
func readProperties(p *pairs, data []byte) error {
	for lineNumber, line := range logicalLines(string(data)) {
		key, value, err := parseProperty(line)
		if err != nil {
			return lineError(lineNumber, err)
		}
		if err := p.set(key, value); err != nil {
			return lineError(lineNumber, err)
		}
	}
	p.addNote(duplicateKeysNote, p.replaced)
	return nil
}

// logicalLines yields each logical line with its starting line number, skipping comments and blank lines. An odd number
// of trailing backslashes continues a line.
func logicalLines(text string) iter.Seq2[int, string] {
	text = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)
	return func(yield func(int, string) bool) {
		var entry strings.Builder
		lineNumber, first := 0, 0
		for line := range strings.SplitSeq(text+"\n", "\n") { // the extra line terminates a pending continuation
			lineNumber++
			line = strings.TrimLeft(line, " \t\f")
			if entry.Len() == 0 {
				if line == "" || line[0] == '#' || line[0] == '!' {
					continue
				}
				first = lineNumber
			}
			if backslashes := len(line) - len(strings.TrimRight(line, `\`)); backslashes%2 == 1 {
				entry.WriteString(line[:len(line)-1])
				continue
			}
			if !yield(first, entry.String()+line) {
				return
			}
			entry.Reset()
		}
	}
}

// surrogates matches a surrogate pair or a lone surrogate. It also matches an escaped backslash, so that a following
// "u" is not mistaken for an escape.
var surrogates = regexp.MustCompile(`\\\\|\\u[dD][89abAB][[:xdigit:]]{2}\\u[dD][c-fC-F][[:xdigit:]]{2}|\\u[dD][89a-fA-F]`)

// parseProperty parses one logical line from [logicalLines].
func parseProperty(line string) (key, value string, err error) {
	if line[0] == '=' || line[0] == ':' {
		return "", "", errors.New("the key is empty: expected key=value")
	}
	line = surrogates.ReplaceAllStringFunc(line, func(escape string) string {
		switch len(escape) {
		case len(`\\`):
			return escape
		case len(`\uD83D\uDE00`):
			high, _ := strconv.ParseUint(escape[2:6], 16, 16) // the pattern validated the digits
			low, _ := strconv.ParseUint(escape[8:], 16, 16)
			return string(utf16.DecodeRune(rune(high), rune(low)))
		}
		return `\u-` // a lone surrogate is invalid, so substitute an escape that the library rejects
	})
	// The leading space stops the library from treating U+FEFF as a byte order mark.
	loader := properties.Loader{Encoding: properties.UTF8, DisableExpansion: true}
	entry, err := loader.LoadBytes([]byte(" " + line))
	if err != nil || entry.Len() != 1 {
		return "", "", errors.New(`invalid \u escape: expected a character's four hex digits; for a backslash, write \\`)
	}
	key = entry.Keys()[0]
	value, _ = entry.Get(key)
	return key, value, nil
}
