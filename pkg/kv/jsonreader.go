package kv

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"slices"
	"unicode/utf8"

	"understudy.example/pkg/problem"
)

// CheckUTF8 returns an error with the offset of the first invalid byte if text is not valid UTF-8.
func CheckUTF8(text []byte) error {
	if utf8.Valid(text) {
		return nil
	}

	offset := 0
	for {
		r, size := utf8.DecodeRune(text[offset:])
		if r == utf8.RuneError && size == 1 {
			return invalidJSON("invalid UTF-8 at byte %d", offset)
		}
		offset += size
	}
}

func invalidJSON(format string, args ...any) error {
	return problem.Errorf(problem.BadRequest, "invalid JSON: %s", fmt.Sprintf(format, args...))
}

// jsonReader reads the tokens of one JSON document, and reports errors as bad requests with a byte offset. Its callers
// reject an unexpected value at its first token, so deep nesting costs neither time nor memory.
type jsonReader struct {
	text        []byte
	tokens      *jsontext.Decoder
	previousEnd int64 // offset of the end of the token before the latest
}

// newJSONReader returns a reader for text. The caller must reject duplicate names: it records the names anyway, and
// the decoder would keep a second copy of each.
func newJSONReader(text []byte) (*jsonReader, error) {
	if err := CheckUTF8(text); err != nil {
		return nil, err
	}

	// The decoder reads a bytes.Buffer in place, without modifying it.
	tokens := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
	return &jsonReader{text: text, tokens: tokens}, nil
}

// next returns the next token, which is valid until the next read. expected describes it in error messages.
func (r *jsonReader) next(expected string) (jsontext.Token, error) {
	r.previousEnd = r.tokens.InputOffset()
	token, err := r.tokens.ReadToken()
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return token, invalidJSON("found end of input at byte %d while reading %s", len(r.text), expected)
	}
	if syntax, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		return token, invalidJSON("%v at byte %d while reading %s", syntax.Err, syntax.ByteOffset, expected)
	}
	return token, err
}

// read returns the text of the next token, which must be of one of the given kinds. A string is unquoted.
func (r *jsonReader) read(expected string, kinds ...jsontext.Kind) (string, error) {
	token, err := r.next(expected)
	if err != nil {
		return "", err
	}
	if !slices.Contains(kinds, token.Kind()) {
		return "", invalidJSON("found %s at byte %d, expected %s", kindNames[token.Kind()], r.offset(), expected)
	}
	return token.String(), nil
}

// object reads an object, and calls value to read the value of each member.
func (r *jsonReader) object(expected string, value func(name string) error) error {
	if _, err := r.read(expected, '{'); err != nil {
		return err
	}

	for {
		// Here the decoder accepts only a name or the closing brace.
		token, err := r.next("an object")
		if err != nil || token.Kind() == '}' {
			return err
		}
		if err := value(token.String()); err != nil {
			return err
		}
	}
}

// array reads an array, and calls element to read each element.
func (r *jsonReader) array(element func() error) error {
	if _, err := r.read("an array", '['); err != nil {
		return err
	}

	for r.tokens.PeekKind() != ']' {
		if err := element(); err != nil {
			return err
		}
	}

	_, err := r.next("an array")
	return err
}

// end returns an error unless only whitespace remains.
func (r *jsonReader) end() error {
	rest := bytes.TrimLeft(r.text[r.tokens.InputOffset():], jsonWhitespace)
	if len(rest) > 0 {
		found, _ := utf8.DecodeRune(rest)
		return invalidJSON("found %q at byte %d after the top-level object, expected end of input",
			found, len(r.text)-len(rest))
	}
	return nil
}

// offset returns the offset at which the latest token begins.
func (r *jsonReader) offset() int {
	return len(r.text) - len(bytes.TrimLeft(r.text[r.previousEnd:], jsonWhitespace+",:"))
}

const jsonWhitespace = " \t\r\n"

// kindNames describes a value by the kind of its first token.
var kindNames = map[jsontext.Kind]string{
	'{': "an object",
	'[': "an array",
	'"': "a string",
	'0': "a number",
	't': "a boolean",
	'f': "a boolean",
	'n': "a null",
}
