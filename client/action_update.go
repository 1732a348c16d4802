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

// maxPairs is the largest file in bytes.
const maxPairs = 8 << 20

// maxState is the largest file of JSON in bytes. It holds every object that fits into one request,
// although JSON takes up to six bytes for one.
const maxState = 32 << 20

// These tell JSON from key=value lines, whose first key may begin with a brace too, or be an object as in
// {"id":1}=a. No JSON has its first "=" outside of a string. Broken JSON must not be taken for lines:
// its text would become keys.
var (
	beginsAsJSON = regexp.MustCompile(`^\x{feff}?\s*\{\s*("|\}\s*$|$)`)
	objectAsKey  = regexp.MustCompile(`^\x{feff}?\s*\{("(\\[^=\n]|[^"\\=\n])*"|[^"=\n])*\}[^"=\n]*=`)
)

var errStateTooLarge = errors.New(`-update takes JSON with up to 4 MiB of keys and values, each key counting 80 bytes more: ` +
	`take parts with -list -prefix P -o json, or copy a whole map with -backup and -restore`)

var (
	errPairsTooLarge = errors.New("the file is larger than 8 MiB: split it")
	errNoPairs       = errors.New("the file has no key=value lines")
)

func checkUpdate(in *invocation) error {
	if in.file == "" {
		return missing("a file of key=value lines: write -update -file FILE")
	}
	return nil
}

// update sets the keys of a file. It reads the whole file before it sends anything.
func (a action) update(ctx context.Context) error {
	t, err := readUpdate(a.in.file, a.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	return a.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, t, a.key())
		if err != nil {
			return a.withHint(err)
		}
		state, err := c.State(ctx, understudy.Session(res.Revision))
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be read afterwards: %w", err)
		}
		return show.JSON(a.Stdout, readable(state))
	})
}

// readable returns the map for the JSON output.
func readable(state map[string]string) map[string]any {
	out := make(map[string]any, len(state))
	for key, value := range state {
		out[kv.KeyText(key)] = show.Value(value)
	}
	return out
}

// readUpdate returns the transaction for the named file of key=value lines or JSON; "-" is stdin.
// One mistake makes the whole file invalid.
func readUpdate(name string, from io.Reader) (t kv.Txn, err error) {
	if name == "-" {
		name = "standard input"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return t, err // the error has the file's name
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

// stateTxn reads what -get-state prints. The transaction writes only values that differ from the map's:
// a write of the same value would be refused for a read-only key, and would take a key's lease away.
// The map compares them, so a write in between is not missed, and a repeated command sends the same
// request, as -idempotency-key needs. For that, each value is sent twice.
func stateTxn(r io.Reader) (t kv.Txn, err error) {
	text, err := io.ReadAll(io.LimitReader(r, maxState+1))
	switch {
	case err != nil:
		return t, err
	case len(text) > maxState:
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
				return t, problem.Errorf(problem.TooLarge, "the value of %s has %d bytes: the limit is %d (1.5 MiB)", kv.Quote(key), len(*value), kv.MaxValue)
			}
		}
		t.Then = append(t.Then, op)
	}
	if t.Size() > kv.MaxTxn {
		return t, errStateTooLarge
	}
	return t, nil
}

func pairsTxn(r io.Reader) (t kv.Txn, err error) {
	pairs, err := parsePairs(r)
	for _, key := range slices.Sorted(maps.Keys(pairs)) {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: pairs[key]})
	}
	return t, err
}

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

// lineError is an invalid line.
type lineError struct {
	Line int // from 1
	Why  string
}

// Error implements error.
func (e *lineError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Why) }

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
