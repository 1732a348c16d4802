package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/kv"
)

// maxPairs is the largest file in bytes.
const maxPairs = 8 << 20

// lineError is an invalid line.
type lineError struct {
	Line int // from 1
	Why  string
}

// Error implements error.
func (e *lineError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Why) }

var (
	errPairsTooLarge = errors.New("the file is larger than 8 MiB: split it")
	errNoPairs       = errors.New("the file has no key=value lines")
)

// parsePairs reads key=value lines. Each line is split at its first "=". Blank lines and lines that
// begin with # are ignored. Lines may end in CRLF, and the file may begin with a byte order
// mark. The error for an invalid line is a [lineError]. parsePairs reads at most [maxPairs]+1 bytes.
func parsePairs(r io.Reader) (map[string]string, error) {
	data, err := io.ReadAll(io.LimitReader(r, maxPairs+1))
	if err != nil {
		return nil, err
	}
	if len(data) > maxPairs {
		return nil, errPairsTooLarge
	}
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	p := pairParser{values: map[string]string{}, lines: map[string]int{}}
	for line := range strings.Lines(string(data)) {
		if err := p.line(line); err != nil {
			return nil, err
		}
	}
	if len(p.values) == 0 {
		return nil, errNoPairs
	}
	return p.values, nil
}

type pairParser struct {
	number int // of the current line
	values map[string]string
	lines  map[string]int // line number of each key
}

func (p *pairParser) line(line string) error {
	p.number++
	line = strings.TrimSuffix(strings.TrimSuffix(line, "\n"), "\r")
	if start := strings.TrimSpace(line); start == "" || start[0] == '#' {
		return nil
	}
	key, value, err := splitPair(line)
	if err != nil {
		return &lineError{p.number, err.Error()}
	}
	if key != strings.TrimSpace(key) {
		return &lineError{p.number, fmt.Sprintf("the key %q begins or ends with a space: remove it", key)}
	}
	if first, dup := p.lines[key]; dup {
		return &lineError{p.number, fmt.Sprintf("the key %q is already on line %d: keep one of the two", key, first)}
	}
	p.values[key], p.lines[key] = value, p.number
	return nil
}

// splitPair splits key=value at the first "=" and checks both parts.
func splitPair(pair string) (key, value string, err error) {
	if !utf8.ValidString(pair) {
		return "", "", errors.New("it is not UTF-8 text: save the file as UTF-8")
	}
	key, value, ok := strings.Cut(pair, "=")
	if !ok {
		return "", "", fmt.Errorf("%q has no \"=\": write key=value", shorten(pair))
	}
	if key, err = kv.ParseKeyText(key); err != nil {
		return "", "", err
	}
	if len(value) > kv.MaxValue {
		return "", "", fmt.Errorf("the value of %s has %d bytes: the limit is %d (1.5 MiB)", kv.Quote(key), len(value), kv.MaxValue)
	}
	return key, value, nil
}

// shorten truncates a text for an error message.
func shorten(s string) string {
	const most = 40
	if len(s) <= most {
		return s
	}
	cut := most
	for cut > 0 && !utf8.RuneStart(s[cut]) {
		cut--
	}
	return s[:cut] + "…"
}
