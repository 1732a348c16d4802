package show

import (
	"bytes"
	"encoding/json"
	"io"
	"strconv"

	"understudy.example/pkg/protocol"
)

// JSON prints v indented by two spaces, with sorted keys and without escapes for HTML.
func JSON(w io.Writer, v any) error { return encode(w, v, "  ") }

// Line prints v as one line of JSON.
func Line(w io.Writer, v any) error { return encode(w, v, "") }

func encode(w io.Writer, v any, indent string) error {
	var text bytes.Buffer
	enc := json.NewEncoder(&text)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", indent)
	if err := enc.Encode(v); err != nil {
		return err
	}
	_, err := w.Write(quoteLarge(text.Bytes()))
	return err
}

// quoteLarge turns the whole numbers above [protocol.MaxExact] in valid JSON into strings. The types cannot do
// that themselves: processes send the same ones to each other, and version 0.1.0 reads only numbers.
func quoteLarge(text []byte) []byte {
	var out []byte
	done := 0 // text before it is in out
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case c == '"':
			for i++; text[i] != '"'; i++ {
				if text[i] == '\\' {
					i++
				}
			}
		case c == '-' || '0' <= c && c <= '9':
			end := len(text) - len(bytes.TrimLeft(text[i:], "+-.eE0123456789"))
			if n, err := strconv.ParseUint(string(text[i:end]), 10, 64); err == nil && n > protocol.MaxExact {
				out = strconv.AppendQuote(append(out, text[done:i]...), string(text[i:end]))
				done = end
			}
			i = end - 1
		}
	}
	if out == nil {
		return text
	}
	return append(out, text[done:]...)
}
