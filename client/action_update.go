package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// This file has -update, and the two formats of its file: key=value lines, and the JSON that -get-state prints.

// maxPairsBytes bounds the size of a file of key=value lines.
const maxPairsBytes = 8 << 20

// maxStateBytes bounds the size of a file of JSON. It is enough for every object that fits into one request, although
// JSON takes up to six bytes for one byte of text.
const maxStateBytes = 32 << 20

// A file is JSON if its beginning matches beginsAsJSON and does not match objectAsKey.
//
// The first brace is not enough to decide, because a key may begin with one, or even be an object, as in {"id":1}=a.
// But JSON never has its first "=" outside of a string. Nor can the file be tried as JSON first and as lines
// afterwards: the text of broken JSON would then become keys.
var (
	beginsAsJSON = regexp.MustCompile(`^\x{feff}?\s*\{\s*("|\}\s*$|$)`)
	objectAsKey  = regexp.MustCompile(`^\x{feff}?\s*\{("(\\[^=\n]|[^"\\=\n])*"|[^"=\n])*\}[^"=\n]*=`)
)

var errStateTooLarge = errors.New(`-update takes JSON with up to 4 MiB of keys and values, ` +
	`each key counting 80 bytes more: ` +
	`take parts with -list -prefix P -o json, or copy a whole map with -backup and -restore`)

var (
	errPairsTooLarge = errors.New("the file is larger than 8 MiB: split it")
	errNoPairs       = errors.New("the file has no key=value lines")
)

func checkUpdate(args *arguments) error {
	if args.file == "" {
		return missingError("a file of key=value lines: write -update -file FILE")
	}
	return nil
}

// update sets the keys of a file in one transaction, and then prints the map. It reads the whole file before it sends
// anything.
func (r runner) update(ctx context.Context) error {
	t, err := readUpdate(r.args.file, r.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	return r.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, t, r.idempotencyKey())
		if err != nil {
			return r.withRetryHint(err)
		}
		state, err := c.State(ctx, understudy.Session(res.Revision))
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be read afterwards: %w", err)
		}
		return show.JSON(r.Stdout, stateForJSON(state))
	})
}

// stateForJSON returns the keys and values of a map in the form that -get-state prints.
func stateForJSON(state map[string]string) map[string]any {
	out := make(map[string]any, len(state))
	for key, value := range state {
		out[kv.KeyText(key)] = show.Value(value)
	}
	return out
}

// readUpdate returns the transaction for a file of key=value lines or of JSON. If the name is "-", it reads the
// reader from. One mistake makes the whole file invalid.
func readUpdate(name string, from io.Reader) (t kv.Txn, err error) {
	if name == "-" {
		name = "standard input"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return t, err // The error already names the file.
		}
		defer f.Close()
		if info, err := f.Stat(); err == nil && info.IsDir() {
			return t, fmt.Errorf("%s is a directory: name a file of key=value lines, or of JSON", name)
		}
		from = f
	}
	r, parse := bufio.NewReader(from), pairsTxn
	first, err := r.Peek(r.Size())
	if beginsAsJSON.Match(first) && !objectAsKey.Match(first) {
		parse = stateTxn
	}
	if err == nil || errors.Is(err, io.EOF) {
		t, err = parse(r)
	}
	if err != nil {
		return t, fmt.Errorf("%s: %w", name, err)
	}
	return t, nil
}

// stateTxn returns the transaction for a JSON object as -get-state prints it. A value of null deletes its key.
//
// The transaction writes only values that differ from those in the map. A write of the same value would be refused
// for a read-only key, and would detach a key from its lease. The comparison is a condition in the transaction, so
// each value is sent twice. If the client compared instead, it would miss a concurrent write. A repeated -update
// would also send a different request, which -idempotency-key does not allow.
func stateTxn(r io.Reader) (t kv.Txn, err error) {
	text, err := io.ReadAll(io.LimitReader(r, maxStateBytes+1))
	switch {
	case err != nil:
		return t, err
	case len(text) > maxStateBytes:
		return t, errStateTooLarge
	}
	state, err := kv.ParseState(bytes.TrimPrefix(text, []byte("\ufeff")))
	if err != nil {
		return t, err
	}
	for _, key := range slices.Sorted(maps.Keys(state)) {
		op := kv.Op{Kind: kv.OpDelete, Key: key}
		if value := state[key]; value != nil {
			op = kv.Op{Kind: kv.OpTxn, Txn: &kv.Txn{
				If:   []kv.Cond{{Key: key, Target: kv.TargetValue, Is: kv.Equal, Value: *value}},
				Else: []kv.Op{{Kind: kv.OpPut, Key: key, Value: *value}},
			}}
			if len(*value) > kv.MaxValue {
				return t, problem.Errorf(problem.TooLarge, "the value of %s has %d bytes: the limit is %d (1.5 MiB)",
					kv.Quote(key), len(*value), kv.MaxValue)
			}
		}
		t.Then = append(t.Then, op)
	}
	if t.Size() > kv.MaxTxn {
		return t, errStateTooLarge
	}
	return t, nil
}

// pairsTxn returns the transaction for key=value lines. Its keys are sorted, so that the same file always gives the
// same request.
func pairsTxn(r io.Reader) (t kv.Txn, err error) {
	pairs, err := parsePairs(r)
	for _, key := range slices.Sorted(maps.Keys(pairs)) {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: pairs[key]})
	}
	return t, err
}

// parsePairs reads key=value lines. Each line is split at its first "=". Blank lines and lines that begin with # are
// ignored. Lines may end in CRLF, and the file may begin with a byte order mark. The error for an invalid line is a
// [lineError]. parsePairs reads at most [maxPairsBytes]+1 bytes.
func parsePairs(r io.Reader) (map[string]string, error) {
	data, err := io.ReadAll(io.LimitReader(r, maxPairsBytes+1))
	if err != nil {
		return nil, err
	}
	if len(data) > maxPairsBytes {
		return nil, errPairsTooLarge
	}
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	p := pairParser{values: map[string]string{}, lineOfKey: map[string]int{}}
	for line := range strings.Lines(string(data)) {
		if err := p.parseLine(line); err != nil {
			return nil, err
		}
	}
	if len(p.values) == 0 {
		return nil, errNoPairs
	}
	return p.values, nil
}

// pairParser collects the pairs of a file, one line at a time.
type pairParser struct {
	lineNumber int
	values     map[string]string
	lineOfKey  map[string]int // for the error about a key that appears twice
}

func (p *pairParser) parseLine(line string) error {
	p.lineNumber++
	line = strings.TrimSuffix(strings.TrimSuffix(line, "\n"), "\r")
	if start := strings.TrimSpace(line); start == "" || start[0] == '#' {
		return nil
	}
	key, value, err := splitPair(line)
	if err != nil {
		return &lineError{p.lineNumber, err.Error()}
	}
	if key != strings.TrimSpace(key) {
		return &lineError{p.lineNumber, fmt.Sprintf("the key %q begins or ends with a space: remove it", key)}
	}
	if first, dup := p.lineOfKey[key]; dup {
		reason := fmt.Sprintf("the key %q is already on line %d: keep one of the two", key, first)
		return &lineError{p.lineNumber, reason}
	}
	p.values[key], p.lineOfKey[key] = value, p.lineNumber
	return nil
}

// lineError describes an invalid line of a file.
type lineError struct {
	Line   int // from 1
	Reason string
}

// Error implements error.
func (e *lineError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Reason) }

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
		return "", "", fmt.Errorf("the value of %s has %d bytes: the limit is %d (1.5 MiB)",
			kv.Quote(key), len(value), kv.MaxValue)
	}
	return key, value, nil
}

// shorten truncates a text for an error message, without splitting a character.
func shorten(s string) string {
	const maxBytes = 40
	if len(s) <= maxBytes {
		return s
	}
	cut := maxBytes
	for cut > 0 && !utf8.RuneStart(s[cut]) {
		cut--
	}
	return s[:cut] + "…"
}
