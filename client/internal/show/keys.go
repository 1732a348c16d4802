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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
)

// Value returns the JSON form of a value: a string, or {"base64": "…"} if it is not valid UTF-8.
func Value(value string) any {
	if utf8.ValidString(value) {
		return value
	}
	return map[string]string{"base64": base64.StdEncoding.EncodeToString([]byte(value))}
}

// List prints map entries as they arrive, either one key per line or as a single JSON object of keys and values.
type List struct {
	w io.Writer
	// text buffers the output. It is flushed only between entries, because a [Terminal] would escape a split character.
	text  bytes.Buffer
	json  *json.Encoder // writes to text; nil if only keys are printed
	count int
	rows  *table // writes to text; nil unless a table is printed
}

// NewList returns a List that prints to w. The caller must call [List.End] or [List.Abort].
func NewList(w io.Writer, asJSON bool) *List {
	l := &List{w: w}
	if asJSON {
		l.json = json.NewEncoder(&l.text)
		l.json.SetEscapeHTML(false)
		l.json.SetIndent("  ", "  ")
	}
	return l
}

// rowsPerAlignment is the number of table rows that are buffered to align them.
const rowsPerAlignment = 1000

// NewTableList is like [NewList], but prints a table of keys and the beginnings of their values.
func NewTableList(w io.Writer) *List {
	l := &List{w: w}
	l.rows = new(newTable(&l.text, "KEY", "VALUE"))
	return l
}

// maxCellBytes is the length at which a table truncates a value.
const maxCellBytes = 200

func (l *List) addRow(key, cell string) error {
	l.count++
	l.rows.row(keyLine(key), problem.Truncate(cell, maxCellBytes))
	if l.count%rowsPerAlignment != 0 {
		return nil
	}
	return l.flush()
}

// Add appends an entry. Output is buffered, so an error may relate to an earlier entry.
func (l *List) Add(key, value string) error {
	if l.rows != nil {
		return l.addRow(key, valueText(key, value))
	}

	// -update rejects a summary, whereas it would import a root without its pages.
	if summary := collection.Summarize(key, value); summary != nil {
		return l.add(key, summary)
	}
	return l.add(key, Value(value))
}

// AddPrefix is like [List.Add] for a folder, whose JSON value is {"is_prefix": true}.
func (l *List) AddPrefix(prefix string) error {
	if l.rows != nil {
		return l.addRow(prefix, "(folder)")
	}
	return l.add(prefix, map[string]bool{"is_prefix": true})
}

func (l *List) add(key string, value any) error {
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

// writeMember buffers separator followed by one JSON object member.
func (l *List) writeMember(separator, key string, value any) {
	encode := func(before string, v any) {
		l.text.WriteString(before)
		_ = l.json.Encode(v)              // encoding strings into a buffer cannot fail
		l.text.Truncate(l.text.Len() - 1) // drop the encoder's trailing newline
	}
	encode(separator+"\n  ", kv.KeyText(key))
	encode(": ", value)
}

// keyLine formats a key as a single line that get and delete accept. Keys with control characters are encoded as
// binary.
func keyLine(key string) string {
	if text := kv.KeyText(key); oneLine(text) == text {
		return text
	}
	return kv.BinaryKeyText(key)
}

// End terminates the list and flushes the output.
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

// Abort flushes the entries so far and returns cause annotated with their count. It leaves the JSON object unterminated
// so that the output cannot be mistaken for a complete list.
func (l *List) Abort(cause error) error {
	if l.count == 0 {
		return cause
	}
	return errors.Join(fmt.Errorf("listing incomplete after %d keys: %w", l.count, cause), l.flush())
}

func (l *List) flush() error {
	if l.rows != nil {
		_ = l.rows.flush() // In-memory writes cannot fail.
	}

	defer l.text.Reset()
	_, err := l.text.WriteTo(l.w)
	return err
}

// valueText formats a value for one line. It quotes text that would otherwise be ambiguous, such as text with a newline,
// and returns only the length of a non-UTF-8 value, and the summary of a Redis collection.
func valueText(key, value string) string {
	switch summary := collection.Summarize(key, value); {
	case summary != nil:
		return summary.String()
	case !utf8.ValidString(value):
		return fmt.Sprintf("(%d bytes)", len(value))
	}
	return quoteIfAmbiguous(value)
}

// ChangeLine prints one line of watch output. It omits a nil value.
func ChangeLine(w io.Writer, revision, verb, key string, value []byte) error {
	text := ""
	if value != nil {
		text = " = " + valueText(key, string(value))
	}
	_, err := fmt.Fprintf(w, "%-10s %-7s %s%s\n", revision, verb, oneLine(kv.KeyText(key)), text)
	return err
}
