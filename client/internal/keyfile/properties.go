package keyfile

import (
	"bytes"
	"errors"
	"iter"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/magiconair/properties"
)

// readProperties reads a file as java.util.Properties does.
//
// Package properties differs from Java in three cases, without an error. It does not continue a line that ends in CRLF,
// nor one that ends within a key, and it turns a pair of surrogates such as \uD83D\uDE00 into two U+FFFD. It also hides
// that a key is given twice. So the library gets one joined line at a time, without surrogates.
func readProperties(p *pairs, data []byte) error {
	if bytes.IndexByte(data, 0) >= 0 { // It is probably UTF-16, which would pass as ISO-8859-1.
		return errNotUTF8
	}
	text := string(data)
	if !utf8.Valid(data) { // Java's resource bundles choose the encoding in the same way.
		text = fromLatin1(data)
		p.notes = append(p.notes, "the file is not valid UTF-8; reading it as ISO-8859-1")
	}
	for number, line := range joinedLines(text) {
		key, value, err := parseProperty(line)
		if err == nil {
			err = p.set(key, value)
		}
		if err != nil {
			return &lineError{number, err.Error()}
		}
	}
	p.note(noteReplaced, p.replaced)
	return nil
}

func fromLatin1(data []byte) string {
	var text strings.Builder
	for _, b := range data {
		text.WriteRune(rune(b))
	}
	return text.String()
}

// joinedLines yields each entry with the number of its first line. A line that ends with an odd number of backslashes
// is continued by the next one. Comments and blank lines are left out.
func joinedLines(text string) iter.Seq2[int, string] {
	text = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)
	return func(yield func(int, string) bool) {
		var entry strings.Builder
		number, first := 0, 0
		for line := range strings.SplitSeq(text+"\n", "\n") { // The added line ends an entry that is still open.
			number++
			line = strings.TrimLeft(line, " \t\f")
			if entry.Len() == 0 {
				if line == "" || line[0] == '#' || line[0] == '!' {
					continue
				}
				first = number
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

// surrogates matches a pair of surrogates, or else one. It also matches an escaped backslash, after which a "u" begins
// no escape.
var surrogates = regexp.MustCompile(`\\\\|\\u[dD][89abAB][[:xdigit:]]{2}\\u[dD][c-fC-F][[:xdigit:]]{2}|\\u[dD][89a-fA-F]`)

// parseProperty reads one entry that [joinedLines] has yielded.
func parseProperty(line string) (key, value string, err error) {
	if line[0] == '=' || line[0] == ':' {
		return "", "", errors.New("the key is empty: expected key=value")
	}
	line = surrogates.ReplaceAllStringFunc(line, func(escape string) string {
		switch len(escape) {
		case len(`\\`):
			return escape
		case len(`\uD83D\uDE00`):
			high, _ := strconv.ParseUint(escape[2:6], 16, 16) // The pattern has checked the digits.
			low, _ := strconv.ParseUint(escape[8:], 16, 16)
			return string(utf16.DecodeRune(rune(high), rune(low)))
		}
		return `\u-` // Half of a pair is no character. The library refuses this escape.
	})
	// The space keeps the library from taking U+FEFF for the mark at the beginning of a file.
	loader := properties.Loader{Encoding: properties.UTF8, DisableExpansion: true}
	entry, err := loader.LoadBytes([]byte(" " + line))
	if err != nil || entry.Len() != 1 {
		return "", "", errors.New(`invalid \u escape: expected a character's four hex digits; for a backslash, write \\`)
	}
	key = entry.Keys()[0]
	value, _ = entry.Get(key)
	return key, value, nil
}
