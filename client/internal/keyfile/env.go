package keyfile

import (
	"bufio"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/hashicorp/go-envparse"
)

// There is no standard for *.env files. Shells, Compose, systemd and the dotenv libraries agree only on simple lines:
// A=p#1 is "p" for some and "p#1" for others, and some strip the quotes in A={"b":1}.
//
// Package envparse never expands variables, but it silently picks one interpretation. It also drops the last byte of
// A=ö if a comment follows, and does not support multiline values. envEntry therefore delimits each entry and accepts
// only unambiguous forms, and the library parses each entry separately, without its comment.
var envEntry = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([^\s=#]+)[ \t]*=(?:[ \t]*(` +
	`'[^']*'|` +
	`"(?:[^"\\]|\\["\\nrt])*"|` +
	`[^\s'"#\x60](?:[^\n'"#]*[^\s'"#])?` + // unquoted; some parsers treat a backquote as a quote
	`))?(?:[ \t]+#.*|[ \t]*)(?:\n|$)`)

// The library rejects literal newlines and tabs in values, so they are escaped. Escapes work only in double quotes, but
// the library concatenates differently quoted parts.
var (
	escapeInDoubleQuotes = strings.NewReplacer("\n", `\n`, "\t", `\t`)
	escapeInSingleQuotes = strings.NewReplacer("\n", `'"\n"'`, "\t", `'"\t"'`)
)

var errAmbiguousEnv = errors.New(`expected KEY=value; quote values that contain #, \ or quotes: ` +
	`KEY='p#1' or KEY="it's". In double quotes, only \n, \r, \t, \" and \\ are escapes`)

// readEnv parses a *.env file.
func readEnv(p *pairs, data []byte) error {
	text := strings.ReplaceAll(string(data), "\r\n", "\n")
	for lineNumber := 1; text != ""; {
		line, rest, _ := strings.Cut(text, "\n")
		if start := strings.TrimSpace(line); start == "" || start[0] == '#' {
			text, lineNumber = rest, lineNumber+1
			continue
		}
		key, value, length, err := firstEnvEntry(text)
		if err != nil {
			return &lineError{lineNumber, err.Error()}
		}
		if err := p.set(key, value); err != nil {
			return &lineError{lineNumber, err.Error()}
		}
		text, lineNumber = text[length:], lineNumber+strings.Count(text[:length], "\n")
	}
	p.addNote(duplicateKeysNote, p.replaced)
	return nil
}

// firstEnvEntry parses the entry at the start of text. length is its size in bytes, including the line ending. Errors
// never include the value, which is often a password.
func firstEnvEntry(text string) (key, value string, length int, err error) {
	match := envEntry.FindStringSubmatch(text)
	if line, _, _ := strings.Cut(text, "\n"); match == nil && utf8.ValidString(line) {
		return "", "", 0, errAmbiguousEnv
	}
	if match == nil || !utf8.ValidString(match[1]+match[2]) {
		return "", "", 0, errNotUTF8
	}
	key, value = match[1], match[2]
	switch {
	case strings.HasPrefix(value, `"`):
		value = escapeInDoubleQuotes.Replace(value)
	case strings.HasPrefix(value, `'`):
		value = escapeInSingleQuotes.Replace(value)
	case strings.HasSuffix(value, `\`): // a line continuation in shells and systemd
		return "", "", 0, errAmbiguousEnv
	default: // unquoted, the library would trim spaces such as U+00A0
		value = escapeInSingleQuotes.Replace("'" + value + "'")
	}
	values, err := envparse.Parse(strings.NewReader(key + "=" + value))
	if parseErr, ok := errors.AsType[*envparse.ParseError](err); ok {
		err = parseErr.Err // the library's line number is always 1
	}
	if errors.Is(err, bufio.ErrTooLong) {
		return "", "", 0, errors.New("*.env entries must be smaller than 64 KiB: use JSON for larger values")
	}
	if err != nil {
		return "", "", 0, fmt.Errorf("%w: correct it, or use JSON", err)
	}
	value, ok := values[key]
	if !ok { // the library trimmed the key
		return "", "", 0, fmt.Errorf("key %q has leading or trailing whitespace: remove it", truncate(key))
	}
	return key, value, len(match[0]), nil
}
