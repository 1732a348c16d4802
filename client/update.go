package main

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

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

func pairsTxn(r io.Reader) (t kv.Txn, err error) {
	pairs, err := parsePairs(r)
	for _, key := range slices.Sorted(maps.Keys(pairs)) {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: pairs[key]})
	}
	return t, err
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
