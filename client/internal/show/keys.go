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

// Value returns the JSON form of a key's value: a string, or {"base64": "…"} if the value is not UTF-8.
func Value(value string) any {
	if utf8.ValidString(value) {
		return value
	}
	return map[string]string{"base64": base64.StdEncoding.EncodeToString([]byte(value))}
}

// List prints the entries of a map while they arrive. It prints each key on a line, or all keys with their values as
// one JSON object.
type List struct {
	w io.Writer
	// text buffers the output. It is flushed only between entries, because a [Terminal] would escape the parts of a
	// split character.
	text  bytes.Buffer
	json  *json.Encoder // writes to text; nil if only keys are printed
	count int
}

// NewList returns a list that prints to w. The caller must finish it with [List.End] or [List.Abort].
func NewList(w io.Writer, asJSON bool) *List {
	l := &List{w: w}
	if asJSON {
		l.json = json.NewEncoder(&l.text)
		l.json.SetEscapeHTML(false)
		l.json.SetIndent("  ", "  ")
	}
	return l
}

// Add adds an entry. The output is buffered, so an error may belong to an earlier entry.
func (l *List) Add(key, value string) error {
	l.count++
	switch {
	case l.json == nil:
		l.text.WriteString(keyLine(key) + "\n")
	case l.count == 1:
		l.writeMember("{", key, value)
	default:
		l.writeMember(",", key, value)
	}
	if l.text.Len() < kv.PageBytes {
		return nil
	}
	return l.flush()
}

// writeMember buffers one member of the JSON object, after the separator.
func (l *List) writeMember(separator, key, value string) {
	encode := func(before string, v any) {
		l.text.WriteString(before)
		_ = l.json.Encode(v)              // Encoding strings into a buffer cannot fail.
		l.text.Truncate(l.text.Len() - 1) // Remove the newline that the encoder adds.
	}
	encode(separator+"\n  ", kv.KeyText(key))
	encode(": ", Value(value))
}

// keyLine returns a key as one line, in a form that get and delete accept. A key with control codes is encoded as
// if it were binary.
func keyLine(key string) string {
	if text := kv.KeyText(key); oneLine(text) == text {
		return text
	}
	return kv.BinaryKeyText(key)
}

// End completes the list and prints what is still buffered.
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

// Abort prints the entries so far, and returns cause with their number added. It leaves the JSON object open, so that
// no program takes the output for the whole list.
func (l *List) Abort(cause error) error {
	if l.count == 0 {
		return cause
	}
	return errors.Join(fmt.Errorf("listing incomplete after %d keys: %w", l.count, cause), l.flush())
}

func (l *List) flush() error {
	defer l.text.Reset()
	_, err := l.text.WriteTo(l.w)
	return err
}

// ChangeLine prints one line of watch. For a value that is not UTF-8 it prints only the length, and for a nil value
// nothing.
func ChangeLine(w io.Writer, revision, verb, key string, value []byte) error {
	text := ""
	switch {
	case value == nil:
	case utf8.Valid(value):
		text = " = " + oneLine(string(value))
	default:
		text = fmt.Sprintf(" = (%d bytes)", len(value))
	}
	_, err := fmt.Fprintf(w, "%-10s %-7s %s%s\n", revision, verb, oneLine(kv.KeyText(key)), text)
	return err
}
