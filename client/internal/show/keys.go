package show

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"unicode/utf8"

	"understudy.example/pkg/kv"
)

// Value returns a value for JSON. One that is not text becomes {"base64": "…"}.
func Value(value string) any {
	if utf8.ValidString(value) {
		return value
	}
	return map[string]string{"base64": base64.StdEncoding.EncodeToString([]byte(value))}
}

// List prints entries as they come: each key on a line, or all with their values as one JSON object.
type List struct {
	w     io.Writer
	text  bytes.Buffer  // whole entries: a [Terminal] would take a part of a character for a control code
	json  *json.Encoder // writes to text; nil: keys only
	count int
}

// NewList returns a list that prints to w. It needs a call of End or Broken.
func NewList(w io.Writer, asJSON bool) *List {
	l := &List{w: w}
	if asJSON {
		l.json = json.NewEncoder(&l.text)
		l.json.SetEscapeHTML(false)
		l.json.SetIndent("  ", "  ")
	}
	return l
}

// Add prints an entry, now or with later ones.
func (l *List) Add(key, value string) error {
	switch l.count++; {
	case l.json == nil:
		l.text.WriteString(keyLine(key) + "\n")
	case l.count == 1:
		l.member("{", key, value)
	default:
		l.member(",", key, value)
	}
	if l.text.Len() < kv.PageBytes {
		return nil
	}
	return l.flush()
}

func (l *List) member(after, key, value string) {
	encode := func(before string, v any) {
		l.text.WriteString(before)
		_ = l.json.Encode(v)              // strings can be encoded
		l.text.Truncate(l.text.Len() - 1) // the encoder's newline
	}
	encode(after+"\n  ", kv.KeyText(key))
	encode(": ", Value(value))
}

// keyLine returns a key as one line that the command line takes for that key.
func keyLine(key string) string {
	if text := kv.KeyText(key); oneLine(text) == text {
		return text
	}
	return kv.BinaryKeyText(key)
}

// End prints the rest.
func (l *List) End() error {
	switch {
	case l.json == nil:
	case l.count == 0:
		l.text.WriteString("{}\n")
	default:
		l.text.WriteString("\n}\n")
	}
	return l.flush()
}

// Broken prints the entries so far, and returns why with their number. JSON stays without its end,
// so that no program takes it for the whole list.
func (l *List) Broken(why error) error {
	if l.count == 0 {
		return why
	}
	return errors.Join(fmt.Errorf("the list is not complete, it ends after %d keys: %w", l.count, why), l.flush())
}

func (l *List) flush() error {
	defer l.text.Reset()
	_, err := l.text.WriteTo(l.w)
	return err
}

// ChangeLine prints the change of a key. It prints the length of a value that is not text.
func ChangeLine(w io.Writer, at, did, key string, value []byte) error {
	text := ""
	switch {
	case value == nil:
	case utf8.Valid(value):
		text = " = " + oneLine(string(value))
	default:
		text = fmt.Sprintf(" = (%d bytes)", len(value))
	}
	_, err := fmt.Fprintf(w, "%-10s %-7s %s%s\n", at, did, oneLine(kv.KeyText(key)), text)
	return err
}
