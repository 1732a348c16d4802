// Package keyfile turns the file of -update into a transaction. Read [Parse] first: it chooses the format. Each format
// has a file of its own.
//
// No key is stored with another value than its format gives it, and none is left out silently. What is ambiguous or
// incomplete is refused. What a map cannot keep gets a note.
package keyfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// MaxBytes bounds the size of a file of JSON. It is enough for every object that fits into one request, although JSON
// takes up to six bytes for one byte of text.
const MaxBytes = 32 << 20

// maxLinesBytes bounds the size of all other files.
const maxLinesBytes = 8 << 20

// A file is JSON if its beginning matches beginsAsJSON and does not match objectAsKey, or if all of it is valid JSON.
//
// The first brace is not enough to decide, because a key may begin with one, or even be an object, as in {"id":1}=a.
// But JSON never has its first "=" outside of a string. Nor can the file be tried as JSON first and as lines
// afterwards: the text of broken JSON would then become keys.
var (
	beginsAsJSON = regexp.MustCompile(`^\s*(\[\s*)?\{\s*("|\}\s*$|$)`)
	objectAsKey  = regexp.MustCompile(`^\s*(\[\s*)?\{("(\\[^=\n]|[^"\\=\n])*"|[^"=\n])*\}[^"=\n]*=`)
)

// beginningBytes is how much of a file is searched to recognize its format.
const beginningBytes = 4096

var (
	errLinesTooLarge = errors.New("the file is larger than 8 MiB: split it")
	errNoPairs       = errors.New("the file has no key=value lines")
	errOtherJSON     = errors.New(`-update accepts JSON such as {"key": "value"}, ` +
		"or the output of etcdctl get -w json or consul kv export")
)

// Update is the content of a file.
type Update struct {
	Txn kv.Txn
	// Notes are sentences for the user about what is left out or was assumed.
	Notes []string
}

// Parse returns the update for a file. The content decides whether it is JSON, and otherwise the name decides the
// format. One mistake makes the whole file invalid. JSON may have [MaxBytes] bytes, and all other formats 8 MiB. So the
// caller need not read more than MaxBytes+1 bytes.
func Parse(name string, data []byte) (Update, error) {
	size := len(data)
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	first := data[:min(len(data), beginningBytes)]
	if (beginsAsJSON.Match(first) && !objectAsKey.Match(first)) || json.Valid(data) {
		return parseJSON(data, first, size > MaxBytes)
	}
	if size > maxLinesBytes {
		return Update{}, errLinesTooLarge
	}
	p := newPairs()
	var err error
	switch strings.ToLower(filepath.Ext(name)) {
	case ".env":
		err = readEnv(p, data)
	case ".properties":
		err = readProperties(p, data)
	default:
		p.values, err = parsePairs(data)
	}
	switch {
	case err != nil:
		return Update{}, err
	case len(p.values) == 0:
		return Update{}, errNoPairs
	}
	return p.update(), nil
}

// parseJSON returns the update for JSON of one of the three known shapes. first is the beginning of data.
func parseJSON(data, first []byte, tooLarge bool) (Update, error) {
	switch start := bytes.TrimSpace(data)[0]; {
	case start == '[':
		return parseExport(readConsul, data, tooLarge)
	case start != '{':
		return Update{}, fmt.Errorf("the file contains a single JSON scalar: %w", errOtherJSON)
	case etcdHeader.Match(first):
		return parseExport(readEtcd, data, tooLarge)
	case tooLarge:
		return Update{}, errStateTooLarge
	}
	t, err := stateTxn(data)
	return Update{Txn: t}, err
}

// pairs collects the keys and values of a file, and the notes about it.
type pairs struct {
	values   map[string]string
	replaced []string // the keys whose value has replaced another one
	notes    []string
}

func newPairs() *pairs { return &pairs{values: map[string]string{}} }

// set checks a key and its value, and adds them.
func (p *pairs) set(key, value string) error {
	if err := kv.CheckKey(key); err != nil {
		return err
	}
	if old, existed := p.values[key]; existed && old != value {
		p.replaced = append(p.replaced, key)
	}
	p.values[key] = value
	return checkValue(key, value)
}

// noteReplaced is the note about keys that a file has with several values.
const noteReplaced = "using the last value of duplicate keys"

// maxNamedKeys is how many keys a note names. The rest are only counted.
const maxNamedKeys = 5

// note adds a note about the keys, unless there are none.
func (p *pairs) note(text string, keys []string) {
	keys = slices.Compact(slices.Sorted(slices.Values(keys)))
	if len(keys) == 0 {
		return
	}
	list := []string{"1 key"}
	if len(keys) > 1 {
		list[0] = fmt.Sprintf("%d keys", len(keys))
	}
	for _, key := range keys[:min(len(keys), maxNamedKeys)] {
		list = append(list, kv.Quote(key))
	}
	if len(keys) > maxNamedKeys {
		list = append(list, "…")
	}
	p.notes = append(p.notes, text+": "+strings.Join(list, ", "))
}

// update returns the update that sets all keys. They are sorted, so that the same file always gives the same request.
func (p *pairs) update() Update {
	u := Update{Notes: p.notes}
	for _, key := range slices.Sorted(maps.Keys(p.values)) {
		u.Txn.Then = append(u.Txn.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: p.values[key]})
	}
	return u
}

func checkValue(key, value string) error {
	if len(value) > kv.MaxValue {
		return problem.Errorf(problem.TooLarge, "the value of %s is %d bytes: the limit is %d (1.5 MiB)",
			kv.Quote(key), len(value), kv.MaxValue)
	}
	return nil
}
