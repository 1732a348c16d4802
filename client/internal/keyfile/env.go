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

// The format of *.env has no standard. Shells, Compose, systemd and the dotenv libraries agree on simple lines, and
// differ on others: A=p#1 is "p" for some and "p#1" for others, and some remove the quotes in A={"b":1}.
//
// Package envparse never expands variables, but it silently chooses one meaning here. It also cuts the last byte
// off A=ö if a comment follows, and reads no value of several lines. So envEntry finds each entry, and accepts only the
// forms on which the programs agree. The library then reads that entry alone, without its comment.
var envEntry = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([^\s=#]+)[ \t]*=(?:[ \t]*(` +
	`'[^']*'|` +
	`"(?:[^"\\]|\\["\\nrt])*"|` +
	`[^\s'"#\x60](?:[^\n'"#]*[^\s'"#])?` + // Without quotes. Some programs take the backquote for one.
	`))?(?:[ \t]+#.*|[ \t]*)(?:\n|$)`)

// The library refuses line ends and tabs in a value, so they become escapes. Only double quotes have escapes, but the
// library joins parts in different quotes.
var (
	escapeInDoubleQuotes = strings.NewReplacer("\n", `\n`, "\t", `\t`)
	escapeInSingleQuotes = strings.NewReplacer("\n", `'"\n"'`, "\t", `'"\t"'`)
)

var errAmbiguousEnv = errors.New(`expected KEY=value; quote values that contain #, \ or quotes: ` +
	`KEY='p#1' or KEY="it's". In double quotes, only \n, \r, \t, \" and \\ are escapes`)

// readEnv reads a file in the format of *.env.
func readEnv(p *pairs, data []byte) error {
	text := strings.ReplaceAll(string(data), "\r\n", "\n")
	for number := 1; text != ""; {
		line, rest, _ := strings.Cut(text, "\n")
		if start := strings.TrimSpace(line); start == "" || start[0] == '#' {
			text, number = rest, number+1
			continue
		}
		key, value, length, err := firstEnvEntry(text)
		if err == nil {
			err = p.set(key, value)
		}
		if err != nil {
			return &lineError{number, err.Error()}
		}
		text, number = text[length:], number+strings.Count(text[:length], "\n")
	}
	p.note(noteReplaced, p.replaced)
	return nil
}

// firstEnvEntry reads the entry with which text begins. length is the number of its bytes, with the line end. Errors
// do not quote the value, which is often a password.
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
	case strings.HasSuffix(value, `\`): // Shells and systemd would continue with the next line.
		return "", "", 0, errAmbiguousEnv
	default: // Without quotes, the library would trim spaces such as U+00A0.
		value = escapeInSingleQuotes.Replace("'" + value + "'")
	}
	values, err := envparse.Parse(strings.NewReader(key + "=" + value))
	if wrong, ok := errors.AsType[*envparse.ParseError](err); ok {
		err = wrong.Err // The library's line number is always 1.
	}
	if errors.Is(err, bufio.ErrTooLong) {
		return "", "", 0, errors.New("*.env entries must be smaller than 64 KiB: use JSON for larger values")
	}
	if err != nil {
		return "", "", 0, fmt.Errorf("%w: correct it, or use JSON", err)
	}
	value, ok := values[key]
	if !ok { // The library has trimmed the key.
		return "", "", 0, fmt.Errorf("key %q has leading or trailing whitespace: remove it", shorten(key))
	}
	return key, value, len(match[0]), nil
}
